# frozen_string_literal: true

require_relative "item"

module Dkv
  # The queue of contenders for a lock, in the format that all dkv clients share.
  #
  # A contender is a key NAME/LEASE_ID (in hex) that is attached to that lease. The oldest contender
  # holds the lock. Other keys under the prefix, such as those of a nested lock name, are ignored.
  class LockQueue
    # The keys of the holder and of a contender's predecessor. Either may be nil.
    Summary = Struct.new(:holder, :predecessor)

    attr_reader :name

    def initialize(client, name)
      raise ArgumentError, "lock name must not be empty" if name.empty?

      @client = client
      @name = name
      @prefix = "#{name.b}/".b
      @keys = Dkv.prefix(@prefix)
    end

    def key_of(lease) = @prefix + lease.to_s(16)

    # Returns whether an Item, or the key after an Event, is a contender.
    def contender?(item) = !item.value.nil? && item.lease.positive? && item.key == key_of(item.lease)

    # Runs the block, which must send a transaction, and end its branch by passing it to the yielded
    # lambda. That appends a read of the queue. Clusters below feature level 4 lack `lock_queue`, so
    # there the block runs again, and lists all keys.
    # @param before [Integer] the token of the contender whose predecessor is wanted, or 0 for a
    #   contender that this transaction creates
    def read(before = 0)
      yield ->(branch) { branch.lock_queue(@name, before) }
    rescue Rejected => e
      raise unless e.code == "unsupported"

      yield ->(branch) { branch.list(@keys) }
    end

    # Returns the Summary from a successful #read, for the contender with the token `before`.
    def summarise(outcome, before = 0)
      result = outcome.results.last
      return summarise_keys(result, before) if result.is_a?(Page)

      _length, holder, predecessor = result
      Summary.new(*[holder, predecessor].map { |lease| key_of(lease) if lease.positive? })
    end

    # The holder's Item, or nil.
    def first
      outcome = read { |read_queue| @client.transaction { |t| read_queue.call(t.then) } }
      key = summarise(outcome).holder
      key && @client.get(key, revision: outcome.revision)
    rescue Compacted
      # The revision was compacted between two reads.
      retry
    end

    private

    def summarise_keys(page, before)
      rest = page.token ? @client.list(prefix: @prefix, token: page.token) : []
      queue = (page.items + rest).select { |it| contender?(it) }.sort_by { |it| [it.created, it.key] }
      Summary.new(queue.first&.key, queue.take_while { |it| it.created < before }.last&.key)
    end
  end
  private_constant :LockQueue
end
