# frozen_string_literal: true

require "forwardable"
require_relative "lease"
require_relative "lock_queue"
require_relative "retry_log"

module Dkv
  # One acquisition of a lock, with its own lease. Created by {Client#lock} or {Client#acquire}.
  #
  # Each waiter watches only its predecessor, so a release wakes just one client. Any writer can
  # detach a key from its lease and reattach it, which would restore its old queue position. An
  # acquisition is therefore valid only if its key has never left the queue, which the fence checks.
  class LockGuard
    extend Forwardable

    MONITOR_DELAY = 0.25 # Locks that are held only briefly do not need to watch their key.
    OUT_OF_QUEUE = "the lock's key was deleted or detached from the lease"
    NOT_FIRST = "an earlier holder or waiter has regained the lock, probably because the " \
                "cluster was restored from a backup or rolled back"
    private_constant(*constants)

    # @return [Integer] the fencing token, which is higher than that of every earlier holder
    attr_reader :token

    # See {Lease}. A lock is also lost if its key is deleted or detached from the lease.
    def_delegators :@lease, :held?, :left, :check!, :wait_lost
    def_delegator :@queue, :name

    def initialize(client, queue, lease)
      @client = client
      @queue = queue
      @lease = lease
      @key = queue.key_of(lease.id)
      @version = 1 # The key is known to have stayed in the queue up to this version and @revision.
      @waiting = true
      @watch = nil
    end

    # Registers a callback for the loss of the lock.
    # @see Lease#on_lost
    def on_lost(&block) = tap { @lease.on_lost(&block) }

    # Releases the lock.
    # @see Lease#revoke
    def release = @lease.revoke

    def inspect = "#<#{self.class} #{name.inspect} token #{token} #{'not ' unless held?}held>"

    # The methods below are internal to the library.

    # Adds the fence comparisons. They tolerate one unobserved put, because detaching and
    # reattaching the key takes two.
    def fence(transaction)
      transaction.if_create_revision(@key, "=", token).if_lease(@key, "=", @lease)
                 .if_version(@key, "<", @version + 2)
    end

    # Joins the queue, and returns whether the lock was acquired before the deadline. Raises
    # LeaseLost if the key leaves the queue. The caller must release the lock in every case.
    def acquire(value, deadline, retry_log)
      @lease.on_end do
        @watch&.close
        @lease.start_revoking if @waiting # This also removes the waiter when the client closes.
      end
      joined = @lease.grant(@key) { |it| it.put(@key, value, lease: @lease).lock_queue(name, 0) }
      @token = joined.store_revision
      return false unless wait_until_first(joined, deadline, retry_log)

      @waiting = false
      check!
      monitor_log = RetryLog.new("watch the key of lock #{name.inspect}")
      Interrupts.thread("dkv lock") { monitor(monitor_log) }
      true
    end

    private

    # Rereads the queue after each wait: the predecessor may be a waiter that gave up, not the
    # holder.
    def wait_until_first(joined, deadline, retry_log)
      until (predecessor = find_predecessor(retry_log, joined)).nil?
        return false if deadline.passed? || !watch_until_removed(predecessor, deadline)

        joined = nil
      end
      true
    rescue Compacted, Unavailable => e
      retry_log.record_failure(e)
      joined = nil
      retry unless deadline.passed? || wait_lost(Engine::RETRY_DELAY)
      check!
      false
    end

    # Returns the previous contender's key, or nil if this one is first. Reads the queue unless
    # `joined` already holds it.
    def find_predecessor(retry_log, joined = nil)
      outcome = joined || read_fenced
      check!
      retry_log.record_success
      predecessor = @queue.summarise(outcome).predecessor
      @revision = outcome.store_revision
      predecessor
    end

    # Reads the queue, and abandons the lock if its key is no longer valid.
    def read_fenced
      outcome = @client.transaction { |t| fence(t).then.get(@key).lock_queue(name, token) }
      if outcome
        @version = outcome.results.first.version
      else
        abandon(OUT_OF_QUEUE)
      end
      outcome
    end

    # Yields the changes of a key until it leaves the queue. Returns false on timeout.
    def watch_until_removed(key, deadline)
      @watch = @client.watch(key, after: @revision)
      check! # If the lease is lost after this check, the `on_end` callback closes the watch.
      while (event = @watch.pop(timeout: deadline.left))
        return true unless @queue.contender?(event)

        yield event if block_given?
      end
      check!
      false
    ensure
      @watch&.close
    end

    # Marks the lock as lost when its key leaves the queue or can no longer be watched. After a
    # failure it rereads the queue, because changes may have been compacted or rolled back.
    def monitor(retry_log)
      return if wait_lost(MONITOR_DELAY)

      return abandon(NOT_FIRST) if retry_log.failing? && find_predecessor(retry_log)

      watch_until_removed(@key, Deadline.new(nil)) do |event|
        @version = event.version
        @revision = event.mod_revision
      end
      abandon(OUT_OF_QUEUE)
    rescue Error => e
      return unless held?
      return abandon("cannot read the lock's key: #{e.failure.message}") unless curable?(e)

      retry_log.record_failure(e)
      retry
    end

    # Returns whether a later attempt can succeed, perhaps with a renewed certificate.
    def curable?(error)
      error.failure.retry != "never" ||
        error.code.to_s.start_with?("compacted", "session_lost", "certificate_")
    end

    # Revokes the lease, so that a later put cannot return the key to the queue.
    def abandon(reason)
      @lease.mark_lost(reason)
      @lease.start_revoking
    end
  end
end
