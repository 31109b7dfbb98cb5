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
      bytes = Wire.bytes(name, "lock name")
      raise ArgumentError, "lock name must not be empty" if bytes.empty?

      @client = client
      @name = name
      @prefix = "#{bytes}/".b
    end

    def key_of(lease) = @prefix + lease.to_s(16)

    # Returns whether an Item, or the key after an Event, is a contender.
    def contender?(item) = !item.value.nil? && item.lease.positive? && item.key == key_of(item.lease)

    # Returns the Summary from a successful transaction whose last operation is `lock_queue`.
    def summarise(outcome)
      _length, holder, predecessor = outcome.results.last
      Summary.new(*[holder, predecessor].map { |lease| key_of(lease) if lease.positive? })
    end

    # The holder's Item, or nil.
    def first
      outcome = @client.transaction { |t| t.then.lock_queue(@name, 0) }
      key = summarise(outcome).holder
      key && @client.get(key, revision: outcome.store_revision)
    rescue Compacted
      # The revision was compacted between two reads.
      retry
    end
  end
  private_constant :LockQueue
end
