# frozen_string_literal: true

require_relative "connection"

module Dkv
  # The connection pool: discovers members, tracks the leader and selects a node for each request.
  #
  # Node selection does not affect correctness, because every node accepts every request.
  class Nodes
    attr_reader :all

    def initialize(endpoints, credentials, poller)
      @context = ZeroMQ::Context.new
      @new_connection = ->(address) { Connection.new(@context, poller, address, credentials) }
      @configured = endpoints.uniq
      @all = @configured.map(&@new_connection)
    end

    # Selects a healthy node: the preferred one, the leader for writes, or else a random one.
    # Returns nil if no node is connected.
    def choose(write, preferred, now)
      usable = healthy(now)
      preferred ||= usable.find { |it| leader?(it) } if write
      usable.include?(preferred) ? preferred : usable.sample || ready.min_by(&:avoid_until)
    end

    def ready = @all.select(&:ready?)
    def healthy(now) = ready.select { |it| now >= it.avoid_until }
    def deposed = ready.select { |it| it.liveness.deposed }
    def leader?(node) = !@leader.nil? && node.name == @leader

    # Returns a Failure if authentication has failed on every reachable node. One failure is not
    # enough, because that node's clock or files may be at fault.
    def authentication_error
      errors = @all.reject(&:failed?).map { |it| it.authentication.error }
      errors.first if errors.all?
    end

    # Records the leader hint of an error response.
    def update_leader(from, failure, now)
      return if failure.leader.to_s.empty?

      # An error has no term, so it cannot replace a known leader with a node that has just failed.
      failed = @all.select { |it| it.liveness.deposed || now < it.avoid_until }
      return if @leader && failed.any? { |it| it.name == failure.leader }

      change_leader(from, failure.leader)
    end

    # Applies a `members` response. Returns the connections that are no longer needed.
    def update_members(from, result)
      record_leader(from, result["leader"].to_s, result["term"].to_i)
      addresses = @configured | result["members"].map { |it| it["client_address"] }.grep_v("")
      kept, removed = @all.partition { |it| addresses.include?(it.address) }
      @all = kept + (addresses - kept.map(&:address)).map(&@new_connection)
      removed
    end

    # Explains why no node is responding, for use in error messages.
    def describe_failure = @all.map(&:describe_failure).join("; ")

    def close
      @all.each(&:close)
      @context.close
    end

    private

    # A lagging node may name the leader of an earlier term, which is ignored. Terms are kept per
    # connection, because they start over if the cluster is recreated.
    def record_leader(from, leader, term)
      if leader.empty?
        @leader = nil if leader?(from)
      elsif ready.none? { |it| it.liveness.term > term }
        from.liveness.term = term
        change_leader(from, leader)
      end
    end

    def change_leader(from, leader)
      @all.each do |node|
        node.liveness.deposed = true if leader?(node) && !node.equal?(from)
        node.liveness.deposed = false if node.name == leader
      end
      @leader = leader
    end
  end
end
