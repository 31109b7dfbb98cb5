# frozen_string_literal: true

require "securerandom"
require "set"
require_relative "interrupts"
require_relative "latch"

module Dkv
  # A lease that a thread renews until it is revoked or lost; made by Client#lease.
  #
  # The holder must give up before the cluster lets the lease expire. So it counts from the moment
  # at which it sent the last renewal that was confirmed, and trusts only 90 % of the TTL, because
  # clocks run at different speeds. A lease that is lost stays lost.
  class Lease
    TRUSTED = 0.9
    RENEWALS = 3 # in each TTL
    ID_MAX = (1 << 62) - 1
    # This clock runs while the machine sleeps. Timers do not, so no wait is longer than WAIT_MAX.
    CLOCK = defined?(Process::CLOCK_BOOTTIME) ? Process::CLOCK_BOOTTIME : Process::CLOCK_MONOTONIC
    WAIT_MAX = 1.0
    CALL_TIMEOUT = 5.0 # of renewals; the same for all, so that they share messages
    REVOKE_LOST = 0.5 # a lost lease expires soon anyway, and probably no node answers
    private_constant(*constants)

    # `id`: an Integer. `ttl`: in seconds; the cluster raises a shorter one than 2 s to that.
    attr_reader :id, :ttl
    alias to_int id

    def initialize(client, engine, leases, ttl)
      raise ArgumentError, "`ttl:` is a number of seconds above 0" unless ttl.positive? && ttl.finite?

      @client = client
      @engine = engine
      @leases = leases
      @ttl = ttl
      @id = SecureRandom.random_number(1..ID_MAX)
      @mutex = Mutex.new
      @ended = Latch.new
      @lost = false
      @on_end = []
      @sent = @why = @grant = @revoking = nil
    end

    # Seconds for which the lease certainly does not expire; 0 if it is not held. A forked child
    # holds nothing.
    def left = @engine.forked? ? 0 : @mutex.synchronize { trusted }

    def held? = left.positive?

    # Raises LeaseLost, which says why, unless the lease is held.
    def check!
      return if held?

      why = @engine.forked? ? "it is the parent process's" : @why || "it was not renewed in time"
      raise LeaseLost, Failure.of("lease_lost", "The lease #{id.to_s(16)} is not held: #{why}.")
    end

    # Waits until the lease is lost or revoked, and returns true; or false after `timeout` seconds.
    def wait(timeout = nil) = !held? || @ended.wait(timeout)

    # Calls the block once, in a new thread, when the lease is lost or if it already is; not when it
    # is revoked by #revoke.
    def on_lost(&block)
      on_end { Interrupts.thread("dkv on_lost") { block.call } if @lost }
    end

    # Ends the lease and deletes its keys. Waits for the cluster as long as a call does, and raises
    # nothing: if no node answers, the lease expires. The client goes on with it if the caller is
    # interrupted.
    def revoke
      start_revoking&.join(@lost || !@sent ? REVOKE_LOST : @client.timeout)
      nil
    end

    def inspect = "#<#{self.class} #{id.to_s(16)} #{held? ? 'held' : 'not held'}>"

    # The rest is for the library.

    # Grants the lease in one transaction with the block's operations, returns the Outcome, and
    # begins to renew. `key` is deleted with the revoke, even if a put has taken it from the lease.
    def grant(key = nil)
      @key = key
      sent = now
      Interrupts.deferred do
        @leases.add(self)
        @grant = @client.transaction_async do |t|
          t.then.grant(id, ttl: ttl)
          yield t.then if block_given?
        end
      end
      @grant.value.tap { |outcome| keep(sent, outcome.results.first) }
    end

    # Calls the block when the lease is lost or revoked. The block must not wait.
    def on_end(&block)
      block.call unless @mutex.synchronize { @on_end&.push(block) }
      self
    end

    def lose(why) = finish(why, lost: true)

    # Returns the thread that revokes it, if there is anything to revoke.
    def start_revoking
      Interrupts.deferred do
        next if @engine.forked?

        finish("it was revoked", lost: false)
        @mutex.synchronize { @revoking ||= @leases.clean_up { remove } if @grant }
      end
    end

    private

    def now = Process.clock_gettime(CLOCK)
    def trusted = @why || !@sent ? 0 : [@sent + TRUSTED * ttl - now, 0].max

    # If the grant took long, it renews first, so that the holder has time.
    def keep(sent, ttl)
      @ttl = ttl
      while now - sent > ttl / 2 && !@why
        sent = now
        lose("it has expired") if @client.call("renew", id).zero?
      end
      @sent = sent
      check!
      Interrupts.thread("dkv lease") { renew_while_held }
    end

    # Renewals are due at multiples of the period, so that those of a client share a message.
    def renew_while_held
      period = ttl / RENEWALS
      while held?
        pause = ((@sent / period).floor + 1) * period - now
        pause.positive? ? @ended.wait([pause, left, WAIT_MAX].min) : renew
      end
    ensure
      lose("it was not renewed in time")
    end

    def renew
      sent = now
      renewal = @engine.start("renew", [id], :read, CALL_TIMEOUT, essential: true)
      renewal.wait([left, WAIT_MAX].min) while held? && !renewal.settled?
      return unless renewal.settled?
      return lose("it was revoked, or has expired") if renewal.value.zero?

      @mutex.synchronize { @sent = sent if trusted.positive? }
    rescue Error => e
      e.code == "denied" ? lose("its renewal was denied") : @ended.wait([Engine::RETRY, left].min)
    end

    def finish(why, lost:)
      Interrupts.deferred do
        blocks = @mutex.synchronize do
          next [] if @why

          @why = why
          @lost = lost
          @on_end.tap { @on_end = nil }
        end
        @leases.delete(self)
        @ended.open
        blocks.each(&:call)
      end
    end

    # It waits for the grant, which the revoke would otherwise overtake.
    def remove
      return if @grant.error.is_a?(Rejected)

      calls = [["revoke", [id]], (["delete", [@key]] if @key)].compact
      timeout = [ttl, CALL_TIMEOUT].max
      until calls.empty?
        started = calls.map { |call| [call, @engine.start(*call, :write, timeout, essential: true)] }
        calls = started.filter_map { |call, future| call if future.error&.code == "session_lost" }
      end
    end
  end

  # The leases that a client renews, and the revokes that are under way: what its close must end.
  class Leases
    CLOSING_TIMEOUT = 1.0

    def initialize
      @mutex = Mutex.new
      @held = Set.new
      @clean_ups = []
    end

    def add(lease)
      @mutex.synchronize { @held&.add(lease) } ||
        raise(Rejected, Failure.of("lost", "The client is closed. Make a new one."))
    end

    def delete(lease) = @mutex.synchronize { @held&.delete(lease) }

    # Runs the block in a thread that #close waits for, and returns that.
    def clean_up(&block)
      thread = Interrupts.thread("dkv revoke", &block)
      @mutex.synchronize { @clean_ups = [*@clean_ups.select(&:alive?), *thread] }
      thread
    end

    # It does not revoke what is held: another thread may still rely on it.
    def close
      @mutex.synchronize { @held.tap { @held = nil } }&.each { |it| it.lose("its client was closed") }
      deadline = Deadline.new(CLOSING_TIMEOUT)
      @mutex.synchronize { @clean_ups }.each { |it| it.join(deadline.left) }
    end
  end
  private_constant :Leases
end
