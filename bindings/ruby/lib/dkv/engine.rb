# frozen_string_literal: true

require_relative "future"
require_relative "interrupts"
require_relative "leader_probe"
require_relative "message"
require_relative "nodes"
require_relative "wake_pipe"
require_relative "wire"

module Dkv
  # The client's background I/O thread: batches calls, sends and retries them, and delivers results.
  #
  # The engine owns the sockets (through Nodes), the session and all pending messages. It does not
  # interpret the application's operations. Durations are in seconds.
  class Engine
    OUTSTANDING_MAX = 4096
    REQUEST_BYTES_GUARANTEED = (4 << 20) - (64 << 10) # Every node accepts requests of this size.
    POLL_INTERVAL = 0.020
    IDLE_WAIT = 1.0
    ATTEMPT_TIMEOUT = 1.5 # An attempt without a response for this long is retried on another node.
    # A node cannot send progress notices before a request has arrived. This assumes 10 Mbit/s.
    LINK_BYTES_PER_SECOND = 1 << 20
    # A node reports a timeout at the deadline, so wait a little longer for that response.
    DEADLINE_GRACE = 0.25
    # This outlasts the heartbeat timeout, after which a frozen node is disconnected.
    AVOID_DURATION = 5.0
    MEMBERS_INTERVAL = 3.0 # The member list is refreshed only while requests are pending.
    MEMBERS_TIMEOUT = 2.0
    AUTH_TTL_MS = 5000
    WATCH_CANCEL_TTL_MS = 5000
    AUTH_RETRY_INTERVAL = 1.0 # The delay before repeating an `authenticate` that has not succeeded.
    RELOAD_INTERVAL = 5.0 # How often the credential files are checked for changes.
    CLOSING_TIMEOUT = 0.5
    RETRY_DELAY = 0.1 # How long leases, watches and locks wait after a transient error.

    def self.now = Deadline.now

    def initialize(endpoints, credentials)
      @credentials = credentials
      @credentials_in_use = credentials&.current
      @reload_at = Engine.now + RELOAD_INTERVAL
      @reloaded_after = 0 # attempts up to this id were sent with earlier credentials
      @wake_pipe = WakePipe.new
      @poller = ZMQ::Poller.new
      @poller.register_readable(@wake_pipe.reader)
      @nodes = Nodes.new(endpoints, credentials, @poller)
      @probe = LeaderProbe.new(@nodes)
      @mutex = Mutex.new # Guards the next four variables.
      @submitted = []
      @cancelled = []
      @outstanding = 0
      @stopping = false
      @messages = []
      @sent = {} # id => message
      @bytes_in_flight = 0 # Counted anew in each loop iteration.
      @last_id = 0
      @refresh_members_at = Engine.now + MEMBERS_INTERVAL
      @owner_pid = Process.pid
      @thread = Interrupts.thread("dkv") { run }
    end

    # Starts a call from any thread and returns its Future. An `essential` call bypasses the limit
    # on outstanding calls, so that an overloaded application keeps its leases.
    def start(name, arguments, kind, timeout, to: nil, essential: false,
              after_earlier_writes: false, &convert)
      future = Future.new(&convert)
      call = Call.of(name, arguments, kind, timeout, to, &future.method(:settle))
      call.future = future
      call.after_earlier_writes = after_earlier_writes
      failure = @mutex.synchronize { admission_failure(essential) || accept(call) }
      future.settle(Response.new(failure: failure)) if failure
      future
    end

    # Cancels a watch's long poll and frees its slot on the node.
    def cancel_poll(future)
      @mutex.synchronize do
        next if @stopping || forked? || future.settled?

        @wake_pipe.wake if @cancelled.empty?
        @cancelled << future
      end
    end

    def forked? = Process.pid != @owner_pid
    def check_process = forked? && raise(Rejected, admission_failure(true))

    # Returns whether an error is transient. If no node has ever responded, the address is probably
    # wrong, so the error counts as permanent.
    def outage?(error)
      !@operation_bytes_max.nil? && (error.failure.retry != "never" || error.code == "session_lost")
    end

    # Fails all pending calls and stops the thread.
    def stop
      @mutex.synchronize do
        @wake_pipe.wake if @thread.alive? && !@stopping
        @stopping = true
      end
      @thread.join
      @wake_pipe.close
    end

    private

    def admission_failure(essential)
      if forked?
        return Failure.of("connection_lost", "cannot use a client after fork; " \
                                  "create a new one in the child process")
      end
      return Failure.of("connection_lost", "the client is closed; create a new one") if @stopping
      return if essential || @outstanding < OUTSTANDING_MAX

      reason = "too many requests in flight (limit #{OUTSTANDING_MAX}); wait for some to complete"
      Failure.of("busy", reason, retry: "later")
    end

    # Wake the thread first, so that an interrupt cannot leave a queued call without a wakeup.
    def accept(call)
      @wake_pipe.wake if @submitted.empty?
      @outstanding += 1
      @submitted << call
      nil
    end

    def run
      run_once until @stopping
      fail_all
      return unless @session

      deadline = Engine.now + CLOSING_TIMEOUT
      closing = submit_internal("close_session", @session.id, deadline: deadline) { nil }
      run_once until closing.settled?
    ensure
      # Even if the thread crashes, no caller may be left waiting.
      @mutex.synchronize { @stopping = true }
      fail_all
      @nodes.close
    end

    def fail_all
      accept_submitted
      closed = Failure.of("connection_lost", "the client was closed before the response arrived")
      @messages.each { |it| give_up(it, closed) }
    end

    # Unless credentials are rejected, only the poll releases the interpreter lock; see ZeroMQ.
    def run_once
      idle_until = Engine.now + IDLE_WAIT
      idle = !@stopping && @messages.all? { |it| it.held_until?(idle_until) }
      idle &&= @nodes.deposed.empty? && !@credentials&.reading?
      @poller.poll(((idle ? IDLE_WAIT : POLL_INTERVAL) * 1000).to_i)
      @wake_pipe.clear
      @read_since_poll = false
      @now = Engine.now
      receive
      accept_submitted
      @now = Engine.now # a call may have begun meanwhile: `ttl_ms` must not exceed its timeout
      maintain_credentials if @credentials
      request_members if @now >= @refresh_members_at && @messages.any?
      probe_leader if @probe.due?(@now)
      @bytes_in_flight = @messages.sum { |it| it.connection ? it.bytes : 0 }
      @messages.each { |it| advance(it) unless it.settled? }
      @messages.reject!(&:settled?)
    end

    # Reads replies before monitor events, so that a reply that arrived just before a disconnect
    # still counts.
    def receive
      @nodes.all.each do |connection|
        while (frame = connection.receive)
          Wire.replies(frame).each do |reply|
            reply.notice? ? handle_notice(connection, reply.id) : handle_reply(connection, reply)
          end
        end
      end
      @nodes.all.each do |connection|
        next unless connection.update(@now) { @reload_at = @now }

        handle_disconnect(connection)
        request_members(connection) if connection.ready?
      end
    end

    # Files are reloaded without waiting for a rejection, so that an old CA can retire.
    def maintain_credentials
      start_reading_credentials if @now >= @reload_at
      reload_credentials if @messages.any? && @nodes.authentication_error
      adopt_credentials
      switch_credentials unless @credentials.current.equal?(@credentials_in_use)
      @nodes.all.each { |it| authenticate(it) if it.connected? && !it.ready? }
    end

    def start_reading_credentials
      @reload_at = @now + RELOAD_INTERVAL if @credentials.start_reading(@now)
    end

    # Waits for the files, because they decide whether a rejected request fails. That releases the
    # interpreter lock, so all rejections that arrive together share one look at them.
    def reload_credentials
      @credentials&.read(@now) unless @read_since_poll
      @read_since_poll = true
      adopt_credentials
    end

    def adopt_credentials
      @reloaded_after = @last_id if @credentials&.adopt
    end

    # Reloads the credentials after an authentication or permission error. If the request used older
    # credentials, the error becomes retryable, unless the session has recorded it as a write's
    # result.
    def check_credentials(reply)
      auth_errors = reply.failures.select { |it| /\A(denied\z|certificate_)/.match?(it.code.to_s.b) }
      return if auth_errors.empty?

      reload_credentials
      return unless @sent[reply.id] && reply.id <= @reloaded_after

      auth_errors.each do |it|
        it.retry = "same" unless it.op_index && @sent[reply.id].kind == :write
      end
    end

    # A socket cannot change its keys, so it is closed if either was replaced. A new client key also
    # gets a new session, because it may be another user's, and a session belongs to its user.
    def switch_credentials
      same_key = @credentials.current.public_key == @credentials_in_use.public_key
      @credentials_in_use = @credentials.current
      @nodes.all.each do |connection|
        connection.reset_authentication
        next if same_key && @credentials_in_use.server_keys.include?(connection.server_key)

        connection.close
        handle_disconnect(connection)
      end
      return if same_key

      @session = nil
      @messages.each(&:leave_session)
    end

    # Batches newly submitted calls into messages, and processes cancellations.
    def accept_submitted
      calls, cancelled = @mutex.synchronize { [@submitted.slice!(0..), @cancelled.slice!(0..)] }
      batches = {}
      calls.each do |call|
        @messages << batches[call.group] = Message.new(call) unless batches[call.group]&.add(call)
      end
      cancelled.each { |future| abort_poll(@messages.find { |it| it.for?(future) }) }
    end

    # Cancelling is best effort: at worst the poll keeps its slot until it times out.
    def abort_poll(message)
      return unless message

      message.attempts.each do |id, connection|
        header = [@last_id += 1, 0, 0, 0, WATCH_CANCEL_TTL_MS]
        connection.send(Wire.frame(header, [Wire.operation("watch_cancel", id)])) if @sent[id]
      end
      give_up(message, Failure.of("connection_lost", "the watch request was cancelled"))
    end

    # Queues a request that the engine itself needs. The block receives the Response.
    def submit_internal(name, *arguments, deadline:, to: nil, &callback)
      @mutex.synchronize { @outstanding += 1 }
      call = Call.new(Wire.operation(name, *arguments), :read, deadline, nil, to, callback)
      @messages << Message.new(call)
      @messages.last
    end

    # Asks who leads if the leader is silent, and moves its requests once it is replaced.
    def probe_leader
      actions = @probe.check(@messages, @now)
      actions.ask.each { |node| request_members(node) }
      actions.abandon.each do |node|
        node.liveness.deposed = false # Its requests move only once for each leader change.
        node.avoid_until = @now + AVOID_DURATION
        # A write that cannot be repeated keeps waiting, because the node may yet respond.
        movable = @messages.select { |it| it.connection.equal?(node) && it.kind != :once }
        movable.each { |it| abandon_attempt(it, "timeout", "no response from the node") }
      end
    end

    # Handles a message's timeouts, and sends it if an attempt is due.
    def advance(message)
      grace = message.current_attempt ? DEADLINE_GRACE : 0
      return expire(message) if @now >= message.deadline + grace

      if message.current_attempt && message.kind != :once && @now >= message.timeout_at
        message.connection.avoid_until = @now + AVOID_DURATION
        abandon_attempt(message, "timeout", "no response from the node")
      end
      dispatch(message) if !message.current_attempt && @now >= message.retry_at
    end

    def expire(message)
      failure = message.last_failure
      cause_known = !message.current_attempt && failure && failure.code != "connection_lost"
      failure = Failure.of("timeout", @nodes.describe_failure, retry: "same") unless cause_known
      failure = failure.dup
      failure.message = "#{message.describe_timeout}: #{failure.message}"
      give_up(message, failure)
    end

    def dispatch(message)
      node = @nodes.choose(message.kind != :read, message.to, @now)
      error = @nodes.authentication_error unless node
      return give_up(message, error) if error
      return unless node && small_enough?(message)
      return if message.kind == :write && !sequence_assigned?(message)
      return if message.awaits_earlier_writes?

      id = @last_id += 1
      return unless node.send(Wire.frame(message.header(id, @now), message.operations))

      @sent[id] = message
      message.record_attempt(id, node, @now)
      @bytes_in_flight += message.bytes
      transfer_time = @bytes_in_flight.fdiv(LINK_BYTES_PER_SECOND)
      # If the node is frozen, the call must still have time for another.
      halfway = (@now + message.deadline) / 2
      timeout_at = @now + message.wait + ATTEMPT_TIMEOUT
      message.timeout_at = halfway.clamp(timeout_at, timeout_at + transfer_time)
    end

    # An oversized frame makes the node close the connection, which would fail other requests too. A
    # large request therefore waits until a `members` response has reported the limit.
    def small_enough?(message)
      return true if message.bytes <= (@operation_bytes_max || REQUEST_BYTES_GUARANTEED)

      reason = "request is too large (#{message.bytes} bytes, limit #{@operation_bytes_max}); " \
               "split it into smaller requests"
      too_large = Failure.of("too_large", reason)
      give_up(message, too_large) if @operation_bytes_max
      false
    end

    # Assigns session sequence numbers to a write if possible, and returns whether it has them.
    def sequence_assigned?(message)
      return true if message.session

      @session = nil if @session&.idle?(@now) # An idle session may have expired.
      return message.assign_sequence(@session) if @session

      @session_request ||= submit_internal("open_session", deadline: message.deadline) do |response|
        handle_session_opened(response)
      end
      message.last_failure = @session_request.last_failure
      false
    end

    def handle_session_opened(response)
      @session_request = nil
      return @session = Session.new(*response.result.first(2), @now) if response.result
      return if response.failure.retry != "never"

      @messages.each { |it| give_up(it, response.failure) if it.kind == :write && !it.session }
    end

    # Sends the certificate if that is due. A repetition keeps its ID, so that a slow reply counts.
    def authenticate(node)
      state = node.authentication
      return if state.request_id && (@messages.empty? || @now < state.retry_at)

      state.request_id ||= @last_id += 1
      state.retry_at = @now + AUTH_RETRY_INTERVAL
      state.error = nil
      operation = Wire.operation("authenticate", @credentials.current.certificate)
      node.send_unauthenticated(Wire.frame([state.request_id, 0, 0, 0, AUTH_TTL_MS], [operation]))
    end

    def handle_authentication(node, reply)
      failure = reply.failures.first || verify_server(node, reply.results.first)
      state = node.authentication
      state.accepted = failure.nil?
      state.error = (failure if failure&.retry == "never")
      state.retry_at = @now + AUTH_RETRY_INTERVAL
      request_members(node) if state.accepted
    end

    def verify_server(node, result)
      text = result["server_certificate"] if result.is_a?(Hash)
      @credentials.current.verify_server(text.to_s, node.server_key, node.address)
    end

    def request_members(to = nil)
      @refresh_members_at = @now + MEMBERS_INTERVAL
      deadline = @now + MEMBERS_TIMEOUT
      submit_internal("members", deadline: deadline, to: to) do |response|
        update_members(response) if response.result
      end
    end

    def update_members(response)
      members = response.result
      response.from.name = members["node"]
      @operation_bytes_max =
        [REQUEST_BYTES_GUARANTEED, members["limits"]["request_bytes_max"].to_i].max
      @nodes.update_members(response.from, members).each do |removed|
        handle_disconnect(removed)
        removed.close
      end
    end

    # Restarts an attempt's timeout. The node still counts as silent, because a leader that has been
    # replaced may not know it yet.
    def handle_notice(node, id)
      message = @sent[id]
      return unless message&.current_attempt == id && message.connection.equal?(node)

      message.timeout_at = @now + message.wait + ATTEMPT_TIMEOUT
    end

    def handle_reply(node, reply)
      node.liveness.record_reply(@now)
      check_credentials(reply)
      return handle_authentication(node, reply) if reply.id == node.authentication.request_id

      message = @sent[reply.id]
      return unless message && message.attempts[reply.id].equal?(node)
      # After a reconnect, a server that was not verified could guess the ID of an earlier attempt.
      return unless node.ready? || message.connection.equal?(node)

      failure = message.apply_reply(reply, node)
      return handle_failure(node, message, reply.id, failure) if failure

      finish(message) if message.settled?
    end

    def handle_failure(node, message, id, failure)
      @sent.delete(id)
      @nodes.update_leader(node, failure, @now)
      # Do not present the certificate again if that was already done after this request.
      if failure.code == "certificate_required" && id > node.authentication.request_id.to_i
        node.reset_authentication
      end
      unhealthy = failure.retry == "other" || failure.code == "no_leader"
      node.avoid_until = @now + AVOID_DURATION if unhealthy
      @session = nil if failure.code == "session_lost" && message.session.equal?(@session)
      give_up(message) if message.record_failure(id, failure, @now)
    end

    def handle_disconnect(connection)
      connection.liveness = Liveness.unknown
      @messages.each do |it|
        next unless it.connection.equal?(connection)

        abandon_attempt(it, "connection_lost", "connection closed before the response arrived")
      end
    end

    # Stops waiting for the current attempt, which may nevertheless have been applied.
    def abandon_attempt(message, code, reason)
      failure = Failure.of(code, reason, applied: "unknown", retry: "same")
      give_up(message) if message.record_failure(message.current_attempt, failure, @now)
    end

    def give_up(message, failure = message.last_failure)
      return if message.settled?

      message.give_up(failure)
      finish(message)
    end

    def finish(message)
      message.attempts.each_key { |id| @sent.delete(id) }
      message.session&.settle(message.first_sequence)
      @mutex.synchronize { @outstanding -= message.operations.size }
    end
  end
end
