# frozen_string_literal: true

require_relative "item"

module Dkv
  # The queue of contenders for a lock, in the format that all dkv clients share.
  #
  # A contender is a key NAME/LEASE_ID (in hex) that is attached to that lease. The oldest contender
  # holds the lock. Other keys under the prefix, such as those of a nested lock name, are ignored.
  class LockQueue
    attr_reader :name, :keys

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

    # Returns the contenders, oldest first, from a transaction whose last operation listed #keys.
    def contenders(outcome)
      page = outcome.results.last
      rest = page.token ? @client.list(prefix: @prefix, token: page.token) : []
      (page.items + rest).select { |it| contender?(it) }.sort_by { |it| [it.created, it.key] }
    end

    # The holder's Item, or nil.
    def first
      contenders(@client.transaction { |t| t.then.list(keys) }).first
    rescue Compacted
      # The revision was compacted between two pages.
      retry
    end
  end
  private_constant :LockQueue
end
