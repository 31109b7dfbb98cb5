# frozen_string_literal: true

require_relative "connection"

module Dkv
  # The connection pool: discovers members, tracks the leader and selects a node for each request.
  #
  # Node selection does not affect correctness, because every node accepts every request.
  class Nodes
    attr_reader :all

    def initialize(endpoints, credentials, poller)
      @context = ZMQ::Context.new
      @new_connection = ->(address) { Connection.new(@context, poller, address, credentials) }
      @configured = endpoints.uniq
      @all = @configured.map(&@new_connection)
    end

    # Selects a healthy node: the preferred one, the leader for writes, or else a random one.
    # Returns nil if no node is connected.
    def choose(write, preferred, now)
      ready = @all.select(&:ready?)
      healthy = ready.select { |it| now >= it.avoid_until }
      preferred ||= healthy.find { |it| it.name == @leader } if write
      healthy.include?(preferred) ? preferred : healthy.sample || ready.min_by(&:avoid_until)
    end

    # Records the leader hint of an error response.
    def update_leader(failure)
      @leader = failure.leader unless failure.leader.to_s.empty?
    end

    # Applies a `members` response. Returns the connections that are no longer needed.
    def update_members(result)
      @leader = result["leader"]
      addresses = @configured | result["members"].map { |it| it["client_address"] }.grep_v("")
      kept, removed = @all.partition { |it| addresses.include?(it.address) }
      @all = kept + (addresses - kept.map(&:address)).map(&@new_connection)
      removed
    end

    # Explains why no node is responding, for use in error messages.
    def describe_failure = @all.map(&:describe_failure).join("; ")

    def close
      @all.each(&:close)
      @context.terminate
    end
  end
end
