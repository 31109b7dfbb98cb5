# frozen_string_literal: true

require_relative "future"
require_relative "interrupts"
require_relative "message"
require_relative "nodes"
require_relative "wire"

module Dkv
  # The client's thread: gathers calls to messages, sends attempts, hears replies, ends every call.
  #
  # Owns the sockets (through Nodes), the session, and every message from its beginning to its
  # outcome. It knows of no operation but those that it needs itself.
  class Engine
    OUTSTANDING_MAX = 4096
    OPERATION_BYTES_SAFE = (4 << 20) - (64 << 10) # every node takes as many
    TICK = 0.020
    IDLE_WAIT = 1.0
    SILENCE = 1.5 # after it, another node is asked
    GRACE = 0.25 # a node answers at the deadline: wait for that
    AVOID = 2.0
    MEMBERS_EVERY = 3.0 # while there is work
    MEMBERS_TIMEOUT = 2.0
    PRESENT_ID = 0
    PRESENT_TTL_MS = 5000
    WITHDRAW_TTL_MS = 5000
    PRESENT_AGAIN = 1.0 # a certificate that was refused is not shown again sooner
    CLOSING_TIMEOUT = 0.5
    RETRY = 0.1 # after a call that failed in an outage, for those that wait it out

    def self.now = Deadline.now

    def initialize(endpoints, credentials)
      @credentials = credentials
      @reloaded_after = PRESENT_ID # attempts up to this id were sent with earlier credentials
      @poller = ZMQ::Poller.new
      @nodes = Nodes.new(endpoints, credentials, @poller)
      @mutex = Mutex.new # guards the next four
      @submitted = []
      @withdrawn = []
      @outstanding = 0
      @stopping = false
      @wake, @waker = IO.pipe
      @poller.register_readable(@wake)
      @messages = []
      @sent = {} # id => message
      @last_id = PRESENT_ID
      @next_members = Engine.now + MEMBERS_EVERY
      @process = Process.pid
      @thread = Interrupts.thread("dkv") { run }
    end

    # Starts a call, from any thread, and returns its Future. An `essential` one is taken however
    # many are outstanding: a program that is busy must not lose its leases.
    def start(name, arguments, kind, timeout, to: nil, essential: false, &convert)
      future = Future.new(&convert)
      call = Call.of(name, arguments, kind, timeout, to, &future.method(:settle))
      call.future = future
      failure = @mutex.synchronize { refusal(essential) || accept(call) }
      future.settle(Answer.new(failure: failure)) if failure
      future
    end

    # Ends the poll of a watch, and frees its place at the node.
    def withdraw(future)
      @mutex.synchronize do
        next if @stopping || forked? || future.settled?

        @waker.write("!") if @withdrawn.empty?
        @withdrawn << future
      end
    end

    def forked? = Process.pid != @process
    def check_process = forked? && raise(Rejected, refusal(true))

    # Whether an error will pass. A cluster that has never answered is rather a wrong address.
    def outage?(error)
      !@operation_bytes_max.nil? && (error.failure.retry != "never" || error.code == "session_lost")
    end

    # Ends every call that is under way, and the thread.
    def stop
      @mutex.synchronize do
        @waker.write("!") if @thread.alive? && !@stopping
        @stopping = true
      end
      @thread.join
      [@wake, @waker].each(&:close)
    end

    private

    def refusal(essential)
      return Failure.of("lost", "Make a new client after fork.") if forked?
      return Failure.of("lost", "The client is closed. Make a new one.") if @stopping
      return if essential || @outstanding < OUTSTANDING_MAX

      Failure.of("busy", "Too many calls are outstanding. Wait for some of them.", retry: "later")
    end

    # In this order, an interrupt of the caller leaves no call that the thread has not heard of.
    def accept(call)
      @waker.write("!") if @submitted.empty?
      @outstanding += 1
      @submitted << call
      nil
    end

    def run
      turn until @stopping
      end_all
      return unless @session

      closing = ask("close_session", @session.id, deadline: Engine.now + CLOSING_TIMEOUT) { nil }
      turn until closing.settled?
    ensure # whatever ended the thread, nobody waits for it for ever
      @mutex.synchronize { @stopping = true }
      end_all
      @nodes.close
    end

    def end_all
      gather
      closed = Failure.of("lost", "The client was closed before the answer came.")
      @messages.each { |it| give_up(it, closed) }
    end

    def turn
      idle_until = Engine.now + IDLE_WAIT
      idle = !@stopping && @messages.all? { |it| it.held_until?(idle_until) }
      @poller.poll(((idle ? IDLE_WAIT : TICK) * 1000).to_i)
      @wake.read_nonblock(64, exception: false)
      @now = Engine.now
      hear
      gather
      @now = Engine.now # a call may have begun meanwhile: `ttl_ms` must not exceed its timeout
      ask_members if @now >= @next_members && @messages.any?
      @messages.each { |it| look_at(it) unless it.settled? }
      @messages.reject!(&:settled?)
    end

    # Replies first, and only then what the monitors say: an answer that came before the connection
    # ended is an answer.
    def hear
      before = @credentials&.current
      @nodes.all.each do |connection|
        while (frame = connection.receive)
          Wire.replies(frame).each { |reply| answered(connection, reply) }
        end
      end
      @nodes.all.each do |connection|
        next unless connection.watch(@now) { reload_credentials }

        lost(connection)
        greet(connection) if connection.ready?
      end
      switch_credentials(before) unless @credentials&.current.equal?(before)
    end

    def reload_credentials
      @reloaded_after = @last_id if @credentials&.reload(@now)
    end

    # Reloads the credentials if a reply blames them. A refusal of credentials that have been
    # replaced since is made retryable, unless it is the recorded result of a write in a session.
    def check_credentials(reply)
      refusals = reply.failures.select { |it| /\A(denied\z|certificate_)/.match?(it.code.to_s.b) }
      return if refusals.empty?

      reload_credentials
      return unless @sent[reply.id] && reply.id <= @reloaded_after

      refusals.each { |it| it.retry = "same" unless it.place && @sent[reply.id].kind == :write }
    end

    # A socket cannot change its key, so a new key needs new connections. It also gets a new
    # session, because it may be another user's, and a session belongs to the user who opened it.
    def switch_credentials(before)
      same_key = @credentials.current.public_key == before.public_key
      return @nodes.all.each { |it| present(it) } if same_key

      @nodes.all.each do |connection|
        connection.close
        lost(connection)
      end
      @session = nil
      @messages.each(&:leave_session)
    end

    # What was submitted since the last turn shares messages.
    def gather
      calls, withdrawn = @mutex.synchronize { [@submitted.slice!(0..), @withdrawn.slice!(0..)] }
      open = {}
      calls.each do |call|
        @messages << open[call.group] = Message.new(call) unless open[call.group]&.add(call)
      end
      withdrawn.each { |future| end_poll(@messages.find { |it| it.for?(future) }) }
    end

    # Nobody waits for the answer to `withdraw`: at worst the poll keeps its place until it ends.
    def end_poll(message)
      return unless message

      message.attempts.each do |id, connection|
        header = [@last_id += 1, 0, 0, 0, WITHDRAW_TTL_MS]
        connection.send(Wire.frame(header, [Wire.operation("withdraw", id)])) if @sent[id]
      end
      give_up(message, Failure.of("lost", "The poll was withdrawn."))
    end

    # A question of the engine's own. The block gets its Answer.
    def ask(name, *arguments, deadline:, to: nil, &done)
      @mutex.synchronize { @outstanding += 1 }
      call = Call.new(Wire.operation(name, *arguments), :read, deadline, nil, to, done)
      @messages << Message.new(call)
      @messages.last
    end

    def look_at(message)
      return expire(message) if @now >= message.deadline + (message.live ? GRACE : 0)

      if message.live && message.kind != :once && @now >= message.sent + message.wait + SILENCE
        message.attempts[message.live].avoid_until = @now + AVOID
        unanswered(message, "timeout", "The node did not answer in time.")
      end
      dispatch(message) if !message.live && @now >= message.again
    end

    def expire(message)
      known = !message.live && message.last && message.last.code != "lost"
      give_up(message, known ? message.last : Failure.of("timeout", @nodes.trouble, retry: "same"))
    end

    def dispatch(message)
      to = @nodes.choose(message.kind != :read, message.to, @now)
      return unless to && small_enough?(message) && (message.kind != :write || numbered?(message))

      id = @last_id += 1
      return unless to.send(Wire.frame(message.header(id, @now), message.operations))

      @sent[id] = message
      message.sent_as(id, to, @now)
    end

    # A node ends the connection on which too large a frame comes, and with it what others wait for.
    # How large it may be, `members` says.
    def small_enough?(message)
      return true if message.bytes <= (@operation_bytes_max || OPERATION_BYTES_SAFE)

      too_large = Failure.of("too_large", "Too large to be sent. Store it in parts.")
      give_up(message, too_large) if @operation_bytes_max
      false
    end

    # Whether a write has its numbers in the session. If not, it must wait for them.
    def numbered?(message)
      return true if message.session

      @session = nil if @session&.idle?(@now) # the cluster may have forgotten it
      return message.number(@session) if @session

      @opening ||= ask("open_session", deadline: message.deadline) { |answer| opened(answer) }
      message.last = @opening.last
      false
    end

    def opened(answer)
      @opening = nil
      return @session = Session.new(*answer.result.first(2), @now) if answer.result
      return if answer.failure.retry != "never"

      @messages.each { |it| give_up(it, answer.failure) if it.kind == :write && !it.session }
    end

    # The first messages of a connection.
    def greet(connection)
      present(connection) if @credentials
      ask_members(connection)
    end

    def present(to)
      to.presented = @now
      to.refusal = nil
      operation = Wire.operation("present", @credentials.current.certificate)
      to.send(Wire.frame([PRESENT_ID, 0, 0, 0, PRESENT_TTL_MS], [operation]))
    end

    def ask_members(to = nil)
      @next_members = @now + MEMBERS_EVERY
      deadline = @now + MEMBERS_TIMEOUT
      ask("members", deadline: deadline, to: to) { |answer| learn(answer) if answer.result }
    end

    def learn(answer)
      members = answer.result
      answer.from.name = members["node"]
      @operation_bytes_max = [OPERATION_BYTES_SAFE, members["limits"]["request_bytes_max"].to_i].max
      @nodes.learn(members).each do |gone|
        lost(gone)
        gone.close
      end
    end

    def answered(from, reply)
      check_credentials(reply)
      if reply.id == PRESENT_ID
        return from.refusal = reply.failures.find { |it| it.retry == "never" }
      end

      message = @sent[reply.id]
      return unless message && message.attempts[reply.id].equal?(from)

      failure = message.take(reply, from)
      return refused(from, message, reply.id, failure) if failure

      finish(message) if message.settled?
    end

    def refused(from, message, id, failure)
      @sent.delete(id)
      @nodes.hint(failure)
      if failure.code == "certificate_needed" && id > @reloaded_after
        failure = uncertified(from, message, failure)
      end
      from.avoid_until = @now + AVOID if failure.retry == "other" || failure.code == "no_leader"
      @session = nil if failure.code == "session_lost" && message.session.equal?(@session)
      give_up(message) if message.failed(id, failure, @now)
    end

    # Either the node has seen the certificate and will not have it, or it must see it again. One
    # `present` is enough for all that was sent before it.
    def uncertified(from, message, failure)
      return from.refusal if from.refusal && @now < from.presented + PRESENT_AGAIN

      present(from) if @credentials && message.sent >= from.presented
      failure
    end

    def lost(connection)
      @messages.each do |it|
        next unless it.live && it.attempts[it.live].equal?(connection)

        unanswered(it, "lost", "The connection ended before the answer came.")
      end
    end

    # The live attempt will not be answered, or not soon. It may have been executed all the same.
    def unanswered(message, code, words)
      failure = Failure.of(code, words, applied: "unknown", retry: "same")
      give_up(message) if message.failed(message.live, failure, @now)
    end

    def give_up(message, failure = message.last)
      return if message.settled?

      message.give_up(failure)
      finish(message)
    end

    def finish(message)
      message.attempts.each_key { |id| @sent.delete(id) }
      message.session&.settle(message.first)
      @mutex.synchronize { @outstanding -= message.operations.size }
    end
  end
end
