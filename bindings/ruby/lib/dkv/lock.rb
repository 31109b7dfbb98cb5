# frozen_string_literal: true

require "forwardable"
require_relative "lease"
require_relative "lock_queue"

module Dkv
  # One turn at a lock, with a lease of its own; made by Client#lock.
  #
  # A waiter watches only the key before its own, so a release wakes one client. Whoever may write
  # a key can take it out of the queue, and put it back with its old age. So a turn has its place
  # only while its key has been a contender without a break, which is what the fence tests.
  class Lock
    extend Forwardable

    GUARD_AFTER = 0.25 # a lock that is held for longer watches its own key
    OUT_OF_QUEUE = "its key was deleted, or taken from its lease"
    NOT_FIRST = "an older contender is back in the queue, as after a restore"
    private_constant(*constants)

    # The fencing token, an Integer. Each holder has a higher one than all before it.
    attr_reader :token

    # As of Lease. A lock is also lost if somebody deletes its key, or puts it without its lease.
    def_delegators :@lease, :held?, :left, :check!, :wait
    def_delegator :@queue, :name

    def initialize(client, queue, lease)
      @client = client
      @queue = queue
      @lease = lease
      @key = queue.key_of(lease.id)
      @version = 1 # of the key: up to it, and up to @revision, there was no break
      @waiting = true
      @watch = nil
    end

    # As of Lease#on_lost.
    def on_lost(&block) = tap { @lease.on_lost(&block) }

    # Lets the next one have the lock; as of Lease#revoke.
    def release = @lease.revoke

    def inspect = "#<#{self.class} #{name.inspect} token #{token} #{'not ' unless held?}held>"

    # The rest is for the library.

    # One more put is allowed, because leaving the queue and coming back takes two.
    def fence(transaction)
      transaction.if_created(@key, "=", token).if_lease(@key, "=", @lease)
                 .if_version(@key, "<", @version + 2)
    end

    # Joins the queue, and returns whether it came first in time. Raises LeaseLost if it has lost
    # its place. The caller releases it in any case.
    def take(value, deadline)
      @lease.on_end do
        @watch&.close
        @lease.start_revoking if @waiting # also when the client is closed
      end
      joined = @lease.grant(@key) { |it| it.put(@key, value, lease: @lease).list(@queue.keys) }
      @token = joined.revision
      return false unless wait_for_turn(joined, deadline)

      @waiting = false
      check!
      Interrupts.thread("dkv lock") { guard }
      true
    end

    private

    # That the one before leaves proves nothing: it may have been a waiter that gave up.
    def wait_for_turn(listed, deadline)
      until (before = contender_before(listed)).nil?
        return false if deadline.passed? || !follow(before.key, deadline)

        listed = nil
      end
      true
    rescue Compacted, Unavailable
      listed = nil
      retry unless deadline.passed? || wait(Engine::RETRY)
      check!
      false
    end

    # Reads the queue, unless it is `listed`, and confirms the own place in it.
    def contender_before(listed = nil)
      listed ||= @client.transaction { |t| fence(t).then.list(@queue.keys) }
      give_up(OUT_OF_QUEUE) unless listed.succeeded?
      check!
      contenders = @queue.contenders(listed)
      @version = contenders.find { |it| it.key == @key }.version
      @revision = listed.revision
      contenders.take_while { |it| it.key != @key }.last
    end

    # Yields the changes of a key until it leaves the queue. Returns false if the time is over.
    def follow(key, deadline)
      @watch = @client.watch(key, after: @revision)
      check! # from here on, the end of the lease closes the watch
      while (event = @watch.pop(timeout: deadline.left))
        return true unless @queue.contender?(event)

        yield event if block_given?
      end
      check!
      false
    ensure
      @watch&.close
    end

    # Gives the lock up when its key leaves the queue, or when this client would not notice that.
    def guard(compacted: false)
      return if wait(GUARD_AFTER)

      return give_up(NOT_FIRST) if compacted && contender_before

      follow(@key, Deadline.new(nil)) do |event|
        @version = event.version
        @revision = event.revision
      end
      give_up(OUT_OF_QUEUE)
    rescue Error => e
      give_up("its key may no longer be read") if e.code == "denied"
      compacted ||= e.is_a?(Compacted)
      retry
    end

    # The revoke keeps a put from bringing the key back into the queue.
    def give_up(why)
      @lease.lose(why)
      @lease.start_revoking
    end
  end
end
