# frozen_string_literal: true

require_relative "interrupts"
require_relative "item"
require_relative "latch"
require_relative "retry_log"

module Dkv
  # A change to a key, with the fields of an {Item}. A deletion has a nil value. `prev_kv` is the
  # replaced Item, if requested. `last` marks the last event of a revision or of the initial keys.
  Event = Result.define(*Item.fields, :prev_kv, :last) do
    def put? = !delete?
    def delete? = value.nil?
  end

  # Delivers each change to a key or prefix exactly once and in order. Created by {Client#watch}.
  #
  # A watch long-polls any node with its cursor, so it survives disconnects and failovers. It polls
  # only while a caller waits for an event, so a slow consumer does not increase memory use.
  class Watch
    include Enumerable

    # The wait is randomized so that watches started together do not poll in lockstep.
    WAIT_MS = 12_000..20_000
    WAIT_MS_PARTIAL = 10 # Used to fetch the rest of a revision, which may be empty.
    # Positions in the protocol's array for a change.
    REVISION = 2
    PREV_KV = 9
    private_constant :WAIT_MS, :WAIT_MS_PARTIAL, :REVISION, :PREV_KV

    def initialize(client, engine, keys, after: nil, initial: false, prev_kv: false)
      raise ArgumentError, "`after:` cannot be combined with `initial:`" if after && initial
      unless after.nil? || (after.is_a?(Integer) && after >= 0)
        raise ArgumentError, "`after:` must be a non-negative revision, such as the " \
                             "`mod_revision` of a result"
      end

      @client = client
      @engine = engine
      @keys = keys
      @prev_kv = prev_kv
      @mutex = Mutex.new
      @closed = Latch.new
      @events = []
      @partial = [] # The changes of a revision that is only partly received.
      @cursor = nil
      @poll = nil
      @retry_log = RetryLog.new("continue a watch")
      @revision = after + 1 if after
      # Only a cursor lets a node detect a rollback, so the watch fetches one at once.
      after ? advance(*send_poll(0).value) : start_at_current_revision(initial)
    end

    # Yields events until the watch is closed. After a `break`, the next call resumes with the next
    # event.
    # @yieldparam event [Event]
    # @return [self, Enumerator] an Enumerator if no block is given
    # @raise (see #pop)
    def each
      return to_enum unless block_given?

      while (event = pop)
        yield event
      end
      self
    end

    # Waits for the next event, retrying during outages.
    # @param timeout [Numeric, nil] seconds; nil waits indefinitely
    # @return [Event, nil] nil on timeout or if the watch is closed
    # @raise [Compacted] if undelivered changes were compacted
    # @raise [Rejected] if access is denied or the client is closed
    def pop(timeout: nil)
      deadline = Deadline.new(timeout)
      @engine.check_process
      until closed?
        event, poll = @mutex.synchronize { @events.empty? ? [nil, current_poll] : [@events.shift] }
        return event if event
        return unless poll&.wait(deadline.left)
        next if consume(poll)
        return if deadline.passed?

        @closed.wait(Engine::RETRY_DELAY)
      end
    end

    # Closes the watch and cancels its poll. Any thread may call this.
    # @return [nil]
    def close
      Interrupts.deferred do
        @closed.open
        @mutex.synchronize { @engine.cancel_poll(@poll) if @poll }
      end
      nil
    end

    def closed? = @closed.open?
    def inspect = "#<#{self.class} #{@keys.inspect}#{' closed' if closed?}>"

    private

    def start_at_current_revision(initial)
      _events, @cursor, complete_revision = send_poll(0).value
      return unless initial

      items = read_items(complete_revision)
      @events = items.map { |item| Event.new(*item.to_h.values, nil, item.equal?(items.last)) }
    rescue Compacted
      # The revision was compacted before its keys were read.
      @cursor = nil
      retry
    end

    def read_items(revision)
      return [@client.get(@keys, revision: revision)].compact unless @keys.is_a?(Range)

      start, stop = Wire.range(@keys)
      @client.list(start: start, end: stop, revision: revision)
    end

    # Returns the poll in flight, or starts one. A poll does not wait after a failure, so that the
    # log is up to date.
    def current_poll
      return if closed?

      wait_ms = @partial.empty? ? rand(WAIT_MS) : WAIT_MS_PARTIAL
      Interrupts.deferred { @poll ||= send_poll(@retry_log.failing? ? 0 : wait_ms) }
    end

    def send_poll(wait_ms)
      range = @keys.is_a?(Range) ? Wire.range(@keys) : [@keys, "#{@keys}\0".b]
      from = @cursor ? [nil, @cursor] : [@revision, nil]
      @client.call_async("watch", *range, *from, wait_ms, nil, nil, @prev_kv)
    end

    # Consumes a poll's response, unless another thread already has. Returns false during an outage.
    def consume(poll)
      @mutex.synchronize do
        next true if closed? || !@poll.equal?(poll)

        advance(*poll.value)
        @retry_log.record_success
        true
      rescue Error => e
        @poll = nil
        raise unless @engine.outage?(e)

        @retry_log.record_failure(e)
        false
      end
    end

    # Queues the events of complete revisions. There is no method call between the final
    # assignments, so an interrupt cannot separate them.
    def advance(changes, cursor, complete_revision, *)
      complete, partial = (@partial + changes).partition { |it| it[REVISION] <= complete_revision }
      events = complete.zip(complete.drop(1)).map do |change, following|
        is_last = following.nil? || following[REVISION] != change[REVISION]
        prev_kv = change[PREV_KV] && Item.of(change[PREV_KV])
        Event.new(*change.values_at(0...Item.fields.size), prev_kv, is_last)
      end
      @events = events
      @partial = partial
      @cursor = cursor
      @poll = nil
    end
  end
end
