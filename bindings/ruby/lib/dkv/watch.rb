# frozen_string_literal: true

require_relative "interrupts"
require_relative "item"
require_relative "latch"

module Dkv
  # A change of a key. The fields are those of an Item; a deletion has the value nil. `previous`:
  # the Item that was replaced, if the watch asked for it. `last`: no more events of this revision
  # follow, or it is the last of the initial keys.
  Event = Struct.new(:key, :value, :revision, :created, :version, :author, :wall, :lease,
                     :previous, :last) do
    def put? = !delete?
    def delete? = value.nil?
  end

  # The changes of a key or a prefix, each once and in order; made by Client#watch.
  #
  # It polls any node with its cursor, so it outlasts connections, nodes and leaders. It polls only
  # while somebody waits for an event, so a slow reader fills no memory.
  class Watch
    include Enumerable

    # Drawn, so that watches that began together do not poll together.
    WAIT_MS = 12_000..20_000
    WAIT_MS_REST = 10 # for the rest of a revision, which may be empty
    private_constant :WAIT_MS, :WAIT_MS_REST

    def initialize(client, engine, keys, after: nil, initial: false, previous: false)
      raise ArgumentError, "give either `after:` or `initial:`" if after && initial
      raise ArgumentError, "`after:` is a revision, 0 or more" if after&.negative?

      @client = client
      @engine = engine
      @keys = keys
      @previous = previous
      @mutex = Mutex.new
      @closed = Latch.new
      @events = []
      @partial = [] # of a revision whose rest has not come yet
      @cursor = @poll = nil
      @revision = after + 1 if after
      begin_now(initial) unless after
    end

    # Yields each Event until the watch is closed; without a block, returns an Enumerator. After a
    # `break`, another call goes on with the next event. Raises as #pop does.
    def each
      return to_enum unless block_given?

      while (event = pop)
        yield event
      end
      self
    end

    # The next Event; nil after `timeout` seconds, or if the watch is closed. It waits out outages.
    # Raises Compacted if changes are no longer kept, Unavailable if the client has never reached a
    # node, and Rejected if it is denied or the client is closed.
    def pop(timeout: nil)
      deadline = Deadline.new(timeout)
      @engine.check_process
      until closed?
        event, poll = @mutex.synchronize { @events.empty? ? [nil, polling] : [@events.shift] }
        return event if event
        return unless poll&.wait(deadline.left)
        next if take(poll)
        return if deadline.passed?

        @closed.wait(Engine::RETRY)
      end
    end

    # Ends the watch, also from another thread, and frees its place at the node.
    def close
      Interrupts.deferred do
        @closed.open
        @mutex.synchronize { @engine.withdraw(@poll) if @poll }
      end
      nil
    end

    def closed? = @closed.open?
    def inspect = "#<#{self.class} #{@keys.inspect}#{' closed' if closed?}>"

    private

    def begin_now(initial)
      _none, @cursor, through = ask(0).value
      return unless initial && through.positive? # else the store is empty

      @events = present(through).map { |item| Event.new(*item.to_a, nil, false) }
      @events.last&.last = true
    rescue Compacted # meanwhile
      @cursor = nil
      retry
    end

    def present(revision)
      return [@client.get(@keys, revision: revision)].compact unless @keys.is_a?(Range)

      start, stop = Wire.range(@keys)
      @client.list(start: start, end: stop, revision: revision)
    end

    # The poll that is under way, or a new one. The first one does not wait: it fetches a cursor.
    def polling
      return if closed?

      wait_ms = @partial.empty? ? rand(WAIT_MS) : WAIT_MS_REST
      Interrupts.deferred { @poll ||= ask(@cursor ? wait_ms : 0) }
    end

    def ask(wait_ms)
      range = @keys.is_a?(Range) ? Wire.range(@keys) : [@keys, "#{@keys}\0".b]
      from = @cursor ? [nil, @cursor] : [@revision, nil]
      @client.call_async("watch", *range, *from, wait_ms, nil, nil, @previous)
    end

    # Takes the answer of a poll, unless another thread has. Returns false in an outage.
    def take(poll)
      @mutex.synchronize do
        advance(*poll.value) if @poll.equal?(poll) && !closed?
        true
      rescue Error => e
        @poll = nil
        raise unless @engine.outage?(e)

        false
      end
    end

    # Hands on whole revisions. No call stands between the assignments, so no interrupt can either.
    def advance(changes, cursor, through, *)
      events = @partial + changes.map { |it| Event.new(*it.first(8), it[9] && Item.of(it[9])) }
      whole, partial = events.partition { |it| it.revision <= through }
      whole.each_with_index { |it, at| it.last = whole[at + 1]&.revision != it.revision }
      @events = whole
      @partial = partial
      @cursor = cursor
      @poll = nil
    end
  end
end
