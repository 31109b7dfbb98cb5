# frozen_string_literal: true

require_relative "item"

module Dkv
  # Who contends for a lock, by the rules that the clients of all languages share.
  #
  # A contender is a key NAME/LEASE that has the lease after which it is named, in hex. The oldest
  # one holds the lock. Other keys with the prefix do not count, such as those of a longer name.
  class LockQueue
    attr_reader :name, :keys

    def initialize(client, name)
      raise ArgumentError, "a lock needs a name" if name.empty?

      @client = client
      @name = name
      @prefix = "#{name.b}/".b
      @keys = Dkv.prefix(@prefix)
    end

    def key_of(lease) = @prefix + lease.to_s(16)

    # Whether an Item is a contender, or an Event leaves its key one.
    def contender?(it) = !it.value.nil? && it.lease.positive? && it.key == key_of(it.lease)

    # The contenders, the oldest first, of a transaction that has listed #keys last.
    def contenders(outcome)
      page = outcome.results.last
      rest = page.token ? @client.list(prefix: @prefix, token: page.token) : []
      (page.items + rest).select { |it| contender?(it) }.sort_by { |it| [it.created, it.key] }
    end

    # The holder's Item, or nil.
    def first
      contenders(@client.transaction { |t| t.then.list(keys) }).first
    rescue Compacted # between two pages
      retry
    end
  end
  private_constant :LockQueue
end
