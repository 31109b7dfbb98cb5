# frozen_string_literal: true

require_relative "wire"

module Dkv
  # The result or failure of one call. `from` is the connection on which it arrived.
  Response = Struct.new(:result, :failure, :store_revision, :lag_ms, :from, keyword_init: true)

  # One pending operation.
  #
  # - `operation` is the encoded operation.
  # - `kind` is the retry policy, :read, :write or :once; see Client#call_async.
  # - `group` is the batching key. A message is rejected and retried as a whole, so its calls must
  #   need the same permissions and have the same retry policy.
  # - `to` is the preferred connection.
  # - `callback` is called once with the Response, on the engine thread.
  # - `wait` is how many seconds a node may hold a long poll.
  # - `future` identifies the call for cancellation.
  # - `timeout` is the application's timeout in seconds, for error messages.
  # - `after_earlier_writes` holds a write back until the session's earlier writes have ended.
  Call = Struct.new(:operation, :kind, :deadline, :group, :to, :callback, :wait, :future,
                    :timeout, :after_earlier_writes) do
    def self.of(name, arguments, kind, timeout, to = nil, &callback)
      raise ArgumentError, "`timeout:` must be a number of seconds, not NaN" if timeout.to_f.nan?

      batchable = kind != :once && %w[put delete get lease_renew].include?(name)
      batchable &&= !arguments[5] # A put with `ignore_value` cannot be batched.
      wait_ms = arguments[4] if %w[watch tail].include?(name.to_s)
      wait = wait_ms.is_a?(Integer) ? wait_ms.clamp(0, 60_000) / 1000.0 : 0
      group = batchable ? [kind, timeout, name == "lease_renew"] : Object.new
      operation = Wire.operation(name, *arguments)
      new(operation, kind, Engine.now + timeout + wait, group, to, callback, wait, nil, timeout)
    end
  end

  # A session, which the cluster uses to deduplicate writes. Sequence numbers start at 1, and the
  # cluster discards the cached results below `lowest_unacked`.
  class Session
    WINDOW = 1024

    attr_reader :id
    attr_writer :last_used

    def initialize(id, ttl_ms, now)
      @id = id
      @ttl = ttl_ms / 1000.0
      @last_used = now
      @next = 1
      @unacked = {} # An ordered set with the first sequence number of each pending message.
    end

    def lowest_unacked = @unacked.empty? ? @next : @unacked.first[0]
    def idle?(now) = @unacked.empty? && now > @last_used + @ttl / 2
    def settle(first_sequence) = @unacked.delete(first_sequence)

    # Allocates `count` sequence numbers and returns the first, or nil if the window is full.
    def allocate(count)
      return if @next + count - lowest_unacked > WINDOW

      @unacked[@next] = true
      (@next += count) - count
    end
  end

  # A batch of calls that are sent and retried together.
  #
  # The outcome depends on all attempts: unless a node replied `applied: no` to an attempt, that
  # attempt may have been applied, whatever happens to later ones.
  class Message
    BYTES_MAX = 64 * 1024 # The batch size limit. A larger operation is sent on its own.
    OPERATIONS_MAX = 256
    IMMEDIATE_RETRIES = 3
    BACKOFF_MIN = 0.020
    BACKOFF_MAX = 0.5
    TTL_MS_MAX = 600_000

    # `attempts` maps request IDs to connections. `current_attempt` is the ID being waited for, if
    # any, and `timeout_at` is when that attempt times out.
    attr_reader :kind, :deadline, :to, :operations, :bytes, :session, :first_sequence,
                :attempts, :current_attempt, :sent_at, :retry_at, :wait
    attr_accessor :last_failure, :timeout_at

    def initialize(call)
      @kind = call.kind
      @deadline = call.deadline
      @to = call.to
      @wait = call.wait || 0
      @timeout = call.timeout
      @after_earlier_writes = call.after_earlier_writes
      @calls = [call]
      @operations = [call.operation]
      @bytes = call.operation.bytesize
      @attempts = {}
      @retry_at = 0
      @uncertain_attempts = 0 # attempts that may have been executed
      @immediate_retries = 0
      @backoff_exponent = 0
    end

    def settled? = @calls.none?

    # Returns the connection on which a response is awaited, if any.
    def connection = settled? ? nil : attempts[current_attempt]

    # Returns whether this message contains the call of `future`.
    def for?(future) = @calls.any? { |it| it&.future.equal?(future) }

    # Whether it is a poll that a node may hold until after this time.
    def held_until?(time) = current_attempt && time < sent_at + wait

    # Adds a call to the batch, or returns false if the batch is full.
    def add(call)
      size = call.operation.bytesize
      return false if operations.size == OPERATIONS_MAX || bytes + size > BYTES_MAX

      @calls << call
      @operations << call.operation
      @bytes += size
    end

    # Retries keep the same sequence numbers, because a write could be applied twice under new ones.
    def assign_sequence(session)
      @first_sequence = session.allocate(operations.size)
      @session = session if @first_sequence
    end

    def awaits_earlier_writes? = @after_earlier_writes && session.lowest_unacked < first_sequence

    # Gives up its sequence numbers, unless an attempt may have been executed with them.
    def leave_session
      return unless @uncertain_attempts.zero?

      @session&.settle(@first_sequence)
      @session = nil
    end

    # Returns the header fields for the next attempt.
    def header(id, now)
      session_fields = session ? [session.id, first_sequence, session.lowest_unacked] : [0, 0, 0]
      [id, *session_fields, ((deadline - now) * 1000).clamp(1, TTL_MS_MAX).to_i]
    end

    def record_attempt(id, connection, now)
      @attempts[id] = connection
      @current_attempt = id
      @sent_at = now
      @uncertain_attempts += 1
      session.last_used = now if session
    end

    # Settles the calls that a reply covers, and returns the failure of the whole attempt, if any. A
    # per-operation error is final for a session write, across all attempts.
    def apply_reply(reply, from)
      failures = reply.failures.to_h { |it| [it.op_index, it] }
      reply.results.each.with_index(reply.index) do |result, index|
        failure = failures[index]
        if failure && kind != :write && failure.retry != "never"
          failures[nil] = failure
        else
          settle(index, Response.new(result: result, failure: failure, lag_ms: reply.lag_ms,
                                     store_revision: reply.revision, from: from))
        end
      end
      failures[nil]
    end

    # Records a failed attempt, and returns whether the failure is final.
    def record_failure(id, failure, now)
      @uncertain_attempts -= 1 if failure.applied == "no"
      return false if id != current_attempt # A newer attempt is in flight or scheduled.

      @current_attempt = nil
      @last_failure = failure
      @retry_at = now + next_backoff
      failure.retry == "never" || failure.applied == "yes" ||
        (kind == :once && failure.applied != "no")
    end

    # Returns the start of the error message for a missed deadline.
    def describe_timeout
      return "request timed out" unless @timeout

      format("request timed out after %gs", (@timeout + wait).round(3))
    end

    # Fails all remaining calls, with `applied` adjusted to account for all attempts.
    def give_up(failure)
      failure = failure.dup
      if kind == :read || (@uncertain_attempts.zero? && failure.applied != "yes")
        failure.applied = "no"
      elsif failure.applied == "no"
        failure.applied = "unknown"
        failure.message = "#{failure.message}; the write may or may not have been applied"
      end
      @calls.each_index { |index| settle(index, Response.new(failure: failure)) }
    end

    private

    def settle(index, response)
      call = @calls[index] || return
      @calls[index] = nil
      call.callback.call(response)
    end

    # Returns the seconds until the next attempt: exponential backoff with jitter.
    def next_backoff
      return 0 if last_failure.retry != "later" && (@immediate_retries += 1) <= IMMEDIATE_RETRIES

      backoff = [BACKOFF_MIN * 2**@backoff_exponent, BACKOFF_MAX].min
      @backoff_exponent += 1 if backoff < BACKOFF_MAX
      backoff * rand(0.5..1.0)
    end
  end
end
