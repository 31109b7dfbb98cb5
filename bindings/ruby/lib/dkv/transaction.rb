# frozen_string_literal: true

require_relative "item"

module Dkv
  # The result of a transaction whose comparisons succeeded. `results` has one element per
  # operation. `store_revision` is the revision of its writes, or the current revision if there were
  # none.
  Committed = Result.define(:results, :store_revision)

  # Like {Committed}, but for whichever branch was executed. Check `succeeded?` to tell them apart.
  Outcome = Result.define(:succeeded, :results, :store_revision) do
    # @return [Boolean] true if `then` was executed, false if `else` was
    def succeeded? = succeeded
  end

  # A list of comparisons that selects one of two branches, which executes atomically.
  #
  #     outcome = kv.transaction(outcome: true) do |t|
  #       t.if_value "state", "=", "idle"
  #       t.then.put "state", "busy"
  #       t.else.get "state"
  #     end
  #
  # Each `if_` method adds a comparison and returns the transaction. `keys` is one key, or a Range
  # such as `Dkv.prefix("jobs/")` in which every key must match. `relation` is "=", "!=", "<" or
  # ">". The numeric fields of a missing key are 0.
  #
  # More than 128 comparisons, or 128 operations per branch, fail with `txn_too_large`. A branch may
  # modify a key only once.
  class Transaction
    # @return [Branch] `then` runs if all comparisons succeed, and `else` otherwise
    attr_reader :then, :else

    DEPTH_MAX = 16
    private_constant :DEPTH_MAX

    def initialize(depth = 1)
      if depth > DEPTH_MAX
        reason = "transaction is nested more than #{DEPTH_MAX} levels deep"
        raise Rejected, Failure.of("txn_too_large", reason)
      end

      @compares = []
      @then = Branch.new(depth)
      @else = Branch.new(depth)
      yield self
    end

    # Compares the value as bytes. Always false for a missing key, even with "!=".
    def if_value(keys, relation, value)
      compare("value", keys, relation, Wire.bytes(value, "value"))
    end

    # Compares the revision of the last put.
    def if_mod_revision(keys, relation, revision)
      compare("mod_revision", keys, relation, revision)
    end

    # Compares the revision at which the key was created.
    def if_create_revision(keys, relation, revision)
      compare("create_revision", keys, relation, revision)
    end

    # Compares the number of puts since the key was created.
    def if_version(keys, relation, version) = compare("version", keys, relation, version)

    # Compares the key's lease with a Lease or a lease ID.
    def if_lease(keys, relation, lease) = compare("lease", keys, relation, lease.to_int)

    # Compares the number of keys in a Range, which may hold at most 4,096.
    def if_count(range, relation, count)
      unless range.is_a?(Range)
        raise ArgumentError, "`if_count` needs a Range, such as `Dkv.prefix(\"jobs/\")`"
      end

      compare("count", range, relation, count)
    end

    def if_exists(key) = if_version(key, ">", 0)
    def if_absent(key) = if_version(key, "=", 0)

    # Succeeds only while `lock` is held.
    # @param lock [LockGuard]
    def if_held(lock) = lock.fence(self)

    # The methods below are internal to the library.
    def writes? = @then.writes? || @else.writes?
    def body = MessagePack.pack([@compares, @then.operations, @else.operations])

    def outcome(result, revision = result[2])
      succeeded, results = result
      Outcome.new(succeeded, (succeeded ? @then : @else).decode_results(results, revision), revision)
    end

    private

    def compare(target, keys, relation, operand)
      keys = keys.is_a?(Range) ? Wire.range(keys) : [Wire.bytes(keys, "key")]
      @compares << [target, relation.to_s.encode(Encoding::UTF_8), operand, *keys]
      self
    end

    # A sequence of operations. Each method appends one and returns the branch; its result appears
    # in {Outcome#results}. `keys` is a Range such as `"a"..."b"` or `Dkv.prefix("a/")`.
    class Branch
      attr_reader :operations

      def initialize(depth)
        @depth = depth
        @operations = []
        @decoders = []
        @writes = false
      end

      # Writes a key; the result is 1. See {Client#put} for `lease` and `ignore_lease`.
      def put(key, value, lease: nil, ignore_lease: nil)
        key = Wire.bytes(key, "key")
        value = Wire.bytes(value, "value")
        write("put", key, value, nil, lease&.to_int, ignore_lease)
      end

      # Deletes a key or a Range of keys; the result is the number of deleted keys.
      # A Range that lacks its start or its end needs `unbounded: true`, because that is often an
      # accidental nil. So does `Dkv.prefix("")`.
      def delete(keys, unbounded: false)
        return write("delete", Wire.bytes(keys, "key")) unless keys.is_a?(Range)

        start, stop = Wire.range(keys)
        # A prefix of only 0xff bytes has no end, but reaches no other keys.
        is_open = keys.begin.nil? || (stop.empty? && !start.match?(/\A\xff+\z/n))
        if is_open && !unbounded
          raise ArgumentError, "the key range to delete lacks its start or its end; pass both, " \
                               "or `Dkv.prefix(prefix)`, or confirm it with `unbounded: true`"
        end

        write("delete_range", start, stop)
      end

      # Adds to a decimal integer, which is 0 if the key is absent; the result is the sum.
      def add(key, by = 1) = write("add", Wire.bytes(key, "key"), by)

      # Grants a lease without automatic renewal; the result is its TTL in seconds. Use a random
      # `id`.
      def lease_grant(id, ttl:)
        write("lease_grant", id, (ttl * 1000).ceil) { |ttl_ms| ttl_ms / 1000.0 }
      end

      # Reads a key, after the operations before this one; the result is an Item or nil.
      def get(key)
        key = Wire.bytes(key, "key")
        append("get", key) { |found| found && Item.of([key, *found]) }
      end

      # Reads up to `limit` keys (at most 10,000, and about 1 MiB); the result is a Page.
      def list(keys, limit: 1000)
        arguments = [*Wire.range(keys), limit, nil, nil, nil, nil, nil, true]
        append("list", *arguments) do |result, revision|
          items, _count, token = result
          Page.new(items.map { |it| Item.of(it) }, (token unless token.empty?), revision)
        end
      end

      # Nests a transaction, up to 16 levels; the result is an Outcome. Its compares see the store
      # as it was before the outermost one.
      def transaction(&build)
        nested = Transaction.new(@depth + 1, &build)
        @writes ||= nested.writes?
        append("txn", nested.body) { |result, revision| nested.outcome(result, revision) }
      end

      # The methods below are internal to the library.
      def writes? = @writes
      def lock_queue(name, before) = append("lock_queue", name.b, before)

      def decode_results(results, revision)
        @decoders.zip(results).map { |decoder, it| decoder ? decoder.call(it, revision) : it }
      end

      private

      def write(*operation, &decoder)
        @writes = true
        append(*operation, &decoder)
      end

      def append(*operation, &decoder)
        @operations << operation
        @decoders << decoder
        self
      end
    end
  end
end
