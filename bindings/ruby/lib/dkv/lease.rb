# frozen_string_literal: true

require "securerandom"
require "set"
require_relative "interrupts"
require_relative "latch"
require_relative "retry_log"

module Dkv
  # A lease, created by {Client#lease} and renewed by a background thread.
  #
  # The holder must consider the lease lost before the cluster expires it. The client therefore
  # counts from when it sent the last acknowledged renewal, and relies on only 90% of the TTL to
  # allow for clock drift. A lost lease never recovers.
  class Lease
    SAFE_TTL_FRACTION = 0.9
    RENEWALS_PER_TTL = 3
    ID_MAX = (1 << 62) - 1
    # This clock keeps running during system suspend. Timers do not, so waits are capped at
    # WAIT_MAX.
    CLOCK = defined?(Process::CLOCK_BOOTTIME) ? Process::CLOCK_BOOTTIME : Process::CLOCK_MONOTONIC
    WAIT_MAX = 1.0
    RENEW_TIMEOUT = 5.0 # All renewals use the same timeout, so that they can be batched.
    # Wait only briefly to revoke a lost lease: it expires soon, and the cluster is probably
    # unreachable.
    LOST_REVOKE_TIMEOUT = 0.5
    private_constant(*constants)

    # The Integer lease ID, and the granted TTL in seconds (at least 2).
    attr_reader :id, :ttl
    alias to_int id

    def initialize(client, engine, leases, ttl)
      unless ttl.positive? && ttl.finite?
        raise ArgumentError, "`ttl:` must be a positive, finite number of seconds, not #{ttl}"
      end

      @client = client
      @engine = engine
      @leases = leases
      @ttl = ttl
      @id = SecureRandom.random_number(1..ID_MAX)
      @mutex = Mutex.new
      @ended = Latch.new
      @lost = false
      @on_end = []
      @renewed_at = nil
      @loss_reason = nil
      @grant = nil
      @revoke_thread = nil
      @retry_log = RetryLog.new("renew lease #{id.to_s(16)}")
    end

    # @return [Numeric] the seconds for which the lease is guaranteed to stay valid; 0 if it is not
    #   held, and in a forked child
    def left = @engine.forked? ? 0 : @mutex.synchronize { remaining_validity }

    # @return [Boolean] whether the lease is still held; does not contact the cluster
    def held? = left.positive?

    # @raise [LeaseLost] with the reason, if the lease is not held
    def check!
      return if held?

      reason = @loss_reason || "it was not renewed in time"
      reason = "it belongs to the parent process" if @engine.forked?
      raise LeaseLost, Failure.of("lease_lost", "lease #{id.to_s(16)} is not held: #{reason}")
    end

    # Waits until the lease is lost or revoked.
    # @param timeout [Numeric, nil] seconds; nil waits indefinitely
    # @return [Boolean] false on timeout
    def wait_lost(timeout = nil) = !held? || @ended.wait(timeout)

    # Registers a callback for the loss of the lease. {#revoke} does not trigger it.
    # @yield once, in a new thread; immediately if the lease is already lost
    # @return [self]
    def on_lost(&block)
      on_end { Interrupts.thread("dkv on_lost") { block.call } if @lost }
    end

    # Revokes the lease and deletes its keys, waiting up to the client's timeout. It never raises:
    # if no node responds, the lease expires. The revocation continues if the caller is interrupted.
    # @return [nil]
    def revoke
      start_revoking&.join(@lost || !@renewed_at ? LOST_REVOKE_TIMEOUT : @client.timeout)
      nil
    end

    def inspect = "#<#{self.class} #{id.to_s(16)} #{held? ? 'held' : 'not held'}>"

    # The methods below are internal to the library.

    # Grants the lease in one transaction with the block's operations, starts renewing, and returns
    # its result. `key` is deleted on revocation, even if a put has detached it from the lease.
    def grant(key = nil)
      @key = key
      sent_at = now
      Interrupts.deferred do
        @leases.add(self)
        @grant = @client.transaction_async do |t|
          t.then.lease_grant(id, ttl: ttl)
          yield t.then if block_given?
        end
      end
      @grant.value.tap { |outcome| start_renewing(sent_at, outcome.results.first) }
    end

    # Calls the block when the lease is lost or revoked. The block must not wait.
    def on_end(&block)
      block.call unless @mutex.synchronize { @on_end&.push(block) }
      self
    end

    def mark_lost(reason) = finish(reason, lost: true)

    # Starts the revocation in the background. Returns its thread, or nil if there is nothing to
    # revoke.
    def start_revoking
      Interrupts.deferred do
        next if @engine.forked?

        finish("it was revoked", lost: false)
        @mutex.synchronize { @revoke_thread ||= @leases.clean_up { send_revoke } if @grant }
      end
    end

    private

    def now = Process.clock_gettime(CLOCK)

    def remaining_validity
      return 0 if @loss_reason || !@renewed_at

      [@renewed_at + SAFE_TTL_FRACTION * ttl - now, 0].max
    end

    # If the grant used up over half the TTL, renew before handing out the lease.
    def start_renewing(sent_at, ttl)
      @ttl = ttl
      while now - sent_at > ttl / 2 && !@loss_reason
        sent_at = now
        mark_lost("it has expired") if @client.call("lease_renew", id).zero?
      end
      @renewed_at = sent_at
      check!
      Interrupts.thread("dkv lease") { renew_while_held }
    end

    # Renewals are aligned to multiples of the period, so that a client's renewals can be batched.
    def renew_while_held
      period = ttl / RENEWALS_PER_TTL
      while held?
        pause = ((@renewed_at / period).floor + 1) * period - now
        pause.positive? ? @ended.wait([pause, left, WAIT_MAX].min) : renew
      end
    ensure
      mark_lost("it was not renewed in time")
    end

    def renew
      sent_at = now
      started_at = Deadline.now
      renewal = @engine.start("lease_renew", [id], :read, RENEW_TIMEOUT, essential: true)
      renewal.wait([left, WAIT_MAX].min) while held? && !renewal.settled?
      return unless renewal.settled?
      return mark_lost("it has expired or been revoked") if renewal.value.zero?

      @mutex.synchronize { @renewed_at = sent_at if remaining_validity.positive? }
      @retry_log.record_success if held?
    rescue Error => e
      return mark_lost("cannot renew it: #{e.failure.message}") if e.code == "denied"

      # A lease may not outlast a second attempt, so the time of the first one counts.
      @retry_log.record_failure(e, since: started_at) if held?
      @ended.wait([Engine::RETRY_DELAY, left].min)
    end

    def finish(reason, lost:)
      Interrupts.deferred do
        callbacks = @mutex.synchronize do
          next [] if @loss_reason

          @loss_reason = reason
          @lost = lost
          @on_end.tap { @on_end = nil }
        end
        @leases.delete(self)
        @ended.open
        callbacks.each(&:call)
      end
    end

    # Waits for the grant's result first, so that the revocation cannot overtake it. An uncertain
    # grant may still be on its way, so its revocation also waits for all earlier writes. It then
    # acknowledges the grant's sequence number, which makes the cluster reject a late grant.
    def send_revoke
      return if @grant.error.is_a?(Rejected)

      calls = [["lease_revoke", [id]], (["delete", [@key]] if @key)].compact
      timeout = [ttl, RENEW_TIMEOUT].max
      until calls.empty?
        started = calls.map do |call|
          must_wait = call.first == "lease_revoke" && @grant.error.is_a?(Uncertain)
          [call, @engine.start(*call, :write, timeout, essential: true,
                                                       after_earlier_writes: must_wait)]
        end
        calls = started.filter_map { |call, future| call if future.error&.code == "session_lost" }
      end
    end
  end

  # Tracks a client's leases and pending revocations, so that Client#close can clean them up.
  class LeaseRegistry
    CLOSING_TIMEOUT = 1.0

    def initialize
      @mutex = Mutex.new
      @held = Set.new
      @cleanup_threads = []
    end

    def add(lease)
      @mutex.synchronize { @held&.add(lease) } ||
        raise(Rejected, Failure.of("connection_lost", "the client is closed; create a new one"))
    end

    def delete(lease) = @mutex.synchronize { @held&.delete(lease) }

    # Runs the block in a thread that #close waits for, and returns the thread.
    def clean_up(&block)
      thread = Interrupts.thread("dkv revoke", &block)
      @mutex.synchronize { @cleanup_threads = [*@cleanup_threads.select(&:alive?), *thread] }
      thread
    end

    # Held leases are marked as lost but not revoked, because another thread may still rely on them.
    def close
      held = @mutex.synchronize { @held.tap { @held = nil } }
      held&.each { |it| it.mark_lost("the client was closed") }
      deadline = Deadline.new(CLOSING_TIMEOUT)
      @mutex.synchronize { @cleanup_threads }.each { |it| it.join(deadline.left) }
    end
  end
  private_constant :LeaseRegistry
end
