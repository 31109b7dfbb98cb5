# frozen_string_literal: true

require_relative "item"

module Dkv
  # What a transaction came to. `results` has one element for each operation of the branch that was
  # taken. `revision` is that of all its changes, or the store's if it changed nothing.
  Outcome = Struct.new(:succeeded, :results, :revision) do
    # Whether all compares held, so that `then` was executed.
    def succeeded? = succeeded
  end

  # Compares and two branches, of which the store executes one, whole or not at all.
  #
  #     kv.transaction do |t|
  #       t.if_value "state", "=", "idle"
  #       t.then.put "state", "busy"
  #       t.else.get "state"
  #     end
  #
  # In a compare, `keys` is a key, or a Range such as `Dkv.prefix("jobs/")`, for each existing key
  # of which it must hold. `relation` is "=", "!=", "<" or ">". All numbers of an absent key are 0.
  # There may be 128 compares, and 128 operations in each branch; more is Rejected as
  # `txn_too_large`. A branch may change a key only once.
  class Transaction
    # The Branch that is executed if all compares hold, and the one that is executed otherwise.
    attr_reader :then, :else

    def initialize
      @compares = []
      @then = Branch.new
      @else = Branch.new
      yield self
    end

    # The value, compared as bytes. It never holds for an absent key, not even with "!=".
    def if_value(keys, relation, value) = compare("value", keys, relation, value.b)

    # The revision of the last put.
    def if_revision(keys, relation, revision) = compare("revision", keys, relation, revision)

    # The revision at which the key was created.
    def if_created(keys, relation, revision) = compare("created", keys, relation, revision)

    # The number of puts since the key was created.
    def if_version(keys, relation, version) = compare("version", keys, relation, version)

    # The key's lease: a Lease, or its id.
    def if_lease(keys, relation, lease) = compare("lease", keys, relation, lease.to_int)

    # The number of existing keys, of which there may be 4,096 at most.
    def if_count(keys, relation, count) = compare("count", keys, relation, count)

    def if_exists(key) = if_version(key, ">", 0)
    def if_absent(key) = if_version(key, "=", 0)

    # The fence of a Lock. At any revision it holds for one holder at most.
    def if_held(lock) = lock.fence(self)

    # The rest is for the client.
    def writes? = @then.writes? || @else.writes?
    def body = MessagePack.pack([@compares, @then.operations, @else.operations])

    def outcome(result, revision = result[2])
      succeeded, results = result
      Outcome.new(succeeded, (succeeded ? @then : @else).read(results, revision), revision)
    end

    private

    def compare(target, keys, relation, operand)
      keys = keys.is_a?(Range) ? Wire.range(keys) : [keys.b]
      @compares << [target, relation.to_s.encode(Encoding::UTF_8), operand, *keys]
      self
    end

    # Operations, which are executed in their order. Each method adds one, says what its result is,
    # and returns the branch. `keys` is a Range such as `"a"..."b"` or `Dkv.prefix("a/")`.
    class Branch
      attr_reader :operations

      def initialize
        @operations = []
        @readers = []
        @writes = false
      end

      # Sets a key; the result is 1. `lease` and `keep_lease` are as of Client#put.
      def put(key, value, lease: nil, keep_lease: nil)
        write("put", key.b, value.b, nil, lease&.to_int, keep_lease)
      end

      # Deletes a key or a Range of keys; the result is their number.
      def delete(keys)
        keys.is_a?(Range) ? write("delete_range", *Wire.range(keys)) : write("delete", keys.b)
      end

      # Adds to a decimal integer, which is 0 if the key is absent; the result is the sum.
      def add(key, by = 1) = write("add", key.b, by)

      # Grants a lease that nobody renews; the result is its TTL in seconds. Draw `id` at random.
      def grant(id, ttl:) = write("grant", id, (ttl * 1000).ceil) { |ttl_ms| ttl_ms / 1000.0 }

      # Reads a key, after the operations before this one; the result is an Item or nil.
      def get(key)
        key = key.b
        append("get", key) { |found| found && Item.of([key, *found]) }
      end

      # Reads up to `limit` keys (at most 10,000, and about 1 MiB); the result is a Page.
      def list(keys, limit: 1000)
        append("list", *Wire.range(keys), limit, nil, nil, nil, nil, nil, true) do |result|
          items, _count, token = result
          Page.new(items.map { |it| Item.of(it) }, (token unless token.empty?))
        end
      end

      # Nests a transaction, up to 4 levels; the result is an Outcome. Its compares see the store as
      # it was before the outermost one.
      def transaction(&build)
        nested = Transaction.new(&build)
        @writes ||= nested.writes?
        append("txn", nested.body) { |result, revision| nested.outcome(result, revision) }
      end

      # The rest is for the transaction.
      def writes? = @writes

      def read(results, revision)
        @readers.zip(results).map { |reader, it| reader ? reader.call(it, revision) : it }
      end

      private

      def write(*operation, &reader)
        @writes = true
        append(*operation, &reader)
      end

      def append(*operation, &reader)
        @operations << operation
        @readers << reader
        self
      end
    end
  end
end
