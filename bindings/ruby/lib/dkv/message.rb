# frozen_string_literal: true

require_relative "wire"

module Dkv
  # What a call comes to: a result or a failure. `from`: the connection that it came from.
  Answer = Struct.new(:result, :failure, :revision, :lag_ms, :from, keyword_init: true)

  # An operation that somebody waits for. `operation`: packed. `to`: the connection to ask, if it
  # can be. `done` is called once, in the engine's thread, with an Answer.
  #
  # `kind` says what may be done if an answer is lost. A :read may be sent again at will. A :write
  # has its number in the session: it is sent again, and executed once. What is :once is sent again
  # only after a node has said that it did nothing.
  #
  # Calls of one `group` may share a message: they need the same rights, for a node may refuse it as
  # a whole, and bear to be sent again with it. `wait`: seconds for which a node may hold it.
  # `future`: by which its caller can withdraw it.
  Call = Struct.new(:operation, :kind, :deadline, :group, :to, :done, :wait, :future) do
    def self.of(name, arguments, kind, timeout, to = nil, &done)
      raise ArgumentError, "`timeout:` is a number of seconds" if timeout.to_f.nan?

      shares = kind != :once && %w[put delete get renew].include?(name)
      shares &&= !arguments[5] # a put with `keep_value` must be alone
      wait_ms = arguments[4] if %w[watch tail].include?(name.to_s)
      wait = wait_ms.is_a?(Integer) ? wait_ms.clamp(0, 60_000) / 1000.0 : 0
      group = shares ? [kind, timeout, name == "renew"] : Object.new
      new(Wire.operation(name, *arguments), kind, Engine.now + timeout + wait, group, to, done, wait)
    end
  end

  # A session at the cluster. Its writes are numbered from 1; answers below `lowest` are forgotten.
  class Session
    WINDOW = 1024

    attr_reader :id
    attr_writer :used

    def initialize(id, ttl_ms, now)
      @id = id
      @ttl = ttl_ms / 1000.0
      @used = now
      @next = 1
      @open = {} # the first numbers of messages without an answer, in order
    end

    def lowest = @open.empty? ? @next : @open.first[0]
    def idle?(now) = @open.empty? && now > @used + @ttl / 2
    def settle(first) = @open.delete(first)

    # The first of `count` new numbers, or nil while too many are without an answer.
    def number(count)
      return if @next + count - lowest > WINDOW

      @open[@next] = true
      (@next += count) - count
    end
  end

  # Calls that travel together, over all attempts: what is numbered, sent, repeated and answered.
  #
  # Owns the arithmetic of outcomes. A refusal of the whole message speaks of one attempt: another
  # one that was sent and not answered `applied: no` may have been executed all the same. It knows
  # nothing of sockets and nodes.
  class Message
    BYTES_MAX = 64 * 1024 # when calls are gathered; a larger operation goes alone
    OPERATIONS_MAX = 256
    QUICK_RETRIES = 3
    PAUSE_MIN = 0.020
    PAUSE_MAX = 0.5
    TTL_MS_MAX = 600_000

    # `attempts`: id => connection. `live`: the id of the one that is waited for, if any. `again`:
    # not to be sent before. `last`: the last failure. `first`: the number of the first operation.
    attr_reader :kind, :deadline, :to, :operations, :bytes, :session, :first,
                :attempts, :live, :sent, :again, :wait
    attr_accessor :last

    def initialize(call)
      @kind = call.kind
      @deadline = call.deadline
      @to = call.to
      @wait = call.wait || 0
      @calls = [call]
      @operations = [call.operation]
      @bytes = call.operation.bytesize
      @attempts = {}
      @again = 0
      @unsure = 0 # attempts that may have been executed
      @quick = @slow = 0 # pauses
    end

    def settled? = @calls.none?

    # Whether it has the call of this Future.
    def for?(future) = @calls.any? { |it| it&.future.equal?(future) }

    # Whether it is a poll that a node may hold until after this time.
    def held_until?(time) = live && time < sent + wait

    # Takes one more call; false if there is no room.
    def add(call)
      size = call.operation.bytesize
      return false if operations.size == OPERATIONS_MAX || bytes + size > BYTES_MAX

      @calls << call
      @operations << call.operation
      @bytes += size
    end

    # Gives a write its numbers in the session, for good: under others it could be executed twice.
    def number(session)
      @first = session.number(operations.size)
      @session = session if @first
    end

    # Gives up its sequence numbers, unless an attempt may have been executed with them.
    def leave_session
      return unless @unsure.zero?

      @session&.settle(@first)
      @session = nil
    end

    # What the next attempt says before its operations.
    def header(id, now)
      place = session ? [session.id, first, session.lowest] : [0, 0, 0]
      [id, *place, ((deadline - now) * 1000).clamp(1, TTL_MS_MAX).to_i]
    end

    def sent_as(id, connection, now)
      @attempts[id] = connection
      @live = id
      @sent = now
      @unsure += 1
      session.used = now if session
    end

    # Settles the calls that a reply is of. Returns the failure of the attempt as a whole, if any.
    # What a node says of one numbered write is the result of executing it, and true of all
    # attempts.
    def take(reply, from)
      failures = reply.failures.to_h { |it| [it.place, it] }
      reply.results.each.with_index(reply.place) do |result, place|
        failure = failures[place]
        if failure && kind != :write && failure.retry != "never"
          failures[nil] = failure
        else
          settle(place, Answer.new(result: result, failure: failure, revision: reply.revision,
                                   lag_ms: reply.lag_ms, from: from))
        end
      end
      failures[nil]
    end

    # An attempt has failed as a whole. Returns whether that is the end.
    def failed(id, failure, now)
      @unsure -= 1 if failure.applied == "no"
      return false if id != live # a newer one is under way, or about to be

      @live = nil
      @last = failure
      @again = now + pause
      failure.retry == "never" || failure.applied == "yes" ||
        (kind == :once && failure.applied != "no")
    end

    # Ends what is not settled with a failure, as it is true of all attempts.
    def give_up(failure)
      failure = failure.dup
      if kind == :read || (@unsure.zero? && failure.applied != "yes")
        failure.applied = "no"
      elsif failure.applied == "no"
        failure.applied = "unknown"
        failure.words = "#{failure.words} An earlier attempt may have been executed: read first."
      end
      @calls.each_index { |place| settle(place, Answer.new(failure: failure)) }
    end

    private

    def settle(place, answer)
      call = @calls[place] || return
      @calls[place] = nil
      call.done.call(answer)
    end

    # How many seconds to wait before the next attempt.
    def pause
      return 0 if last.retry != "later" && (@quick += 1) <= QUICK_RETRIES

      whole = [PAUSE_MIN * 2**@slow, PAUSE_MAX].min
      @slow += 1 if whole < PAUSE_MAX
      whole * rand(0.5..1.0)
    end
  end
end
