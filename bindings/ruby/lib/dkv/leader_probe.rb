# frozen_string_literal: true

module Dkv
  # Notices that a silent leader has been replaced, without waiting for a request to time out.
  #
  # A frozen leader keeps its connections open. While it is silent, the client sends probes
  # (`members` requests) to the other nodes. It abandons a node only if the node is both silent and
  # deposed, because silence alone may mean overload. This is rule C45 of docs/protocol.md.
  # Durations are in seconds.
  class LeaderProbe
    # A node is silent if it has owed a response for this long, and has sent nothing in that time.
    SILENCE = 0.25
    # The first probes are frequent, and last until an election with the default timeout is over.
    # After that the leader is probably just slow, so the interval doubles with each probe.
    FAST_PROBES = 40
    DOUBLINGS_MAX = 6
    INTERVAL_MIN = 0.020
    BACKOFF_RESET = 10.0 # The backoff starts over once no probe was needed for this long.

    # `ask` holds the nodes to which to send a `members` request, and `abandon` those whose requests
    # should move to other nodes.
    Actions = Struct.new(:ask, :abandon)

    def initialize(nodes)
      @nodes = nodes
      @check_at = 0
      @probe_at = 0
      @probe_count = 0
    end

    # Returns whether it is time to call #check.
    def due?(now) = now >= @check_at

    # Looks for silent nodes, given all pending messages, and returns the Actions for the engine.
    def check(messages, now)
      @check_at = now + INTERVAL_MIN
      # A healthy node does not respond to a long poll either, until it has an event.
      awaited = messages.select { |it| it.connection && it.wait.zero? }.group_by(&:connection)
      silent = awaited.keys.select do |node|
        now >= [awaited[node].map(&:sent_at).min, node.liveness.replied_at].max + SILENCE
      end
      # A node that is being avoided has already failed, and no request would be sent to it.
      abandon, undecided =
        @nodes.deposed.partition { |it| silent.include?(it) || now < it.avoid_until }
      @probe_count = 0 if abandon.any?
      # A deposed node may hold watches, but only a prompt response can show that it is alive.
      ask = undecided - awaited.keys
      ask |= next_probe(messages, now) if silent.any? { |it| @nodes.leader?(it) }
      Actions.new(ask, abandon)
    end

    private

    # Returns an array with the follower to ask, or an empty one if no probe may be sent now.
    def next_probe(messages, now)
      followers = @nodes.healthy(now).reject { |it| @nodes.leader?(it) }
      candidates = followers - messages.reject(&:settled?).map(&:to)
      return [] if now < @probe_at || candidates.empty?

      @probe_count = 0 if now >= @probe_at + BACKOFF_RESET
      @probe_count += 1
      @probe_at = now + INTERVAL_MIN * 2**(@probe_count - FAST_PROBES).clamp(0, DOUBLINGS_MAX)
      candidates.sample(1)
    end
  end
end
