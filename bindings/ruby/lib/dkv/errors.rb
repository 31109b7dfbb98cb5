# frozen_string_literal: true

# The exception hierarchy. Applications must distinguish Rejected from Uncertain.
#
#     Error
#     ├── Rejected            the request was not applied, and never will be
#     │   ├── ConditionFailed   the key is not at the expected revision
#     │   ├── Compacted         the requested revision has been compacted
#     │   ├── Unavailable       no node could serve the request in time
#     │   ├── LockTimeout       the lock was not acquired in time
#     │   └── LeaseLost         the lease or lock is no longer held
#     └── Uncertain           the request may have been applied, or may be applied later
module Dkv
  # The details of a failed request. The members are named after the keys of the protocol's error
  # map.
  #
  # - `applied` is "no", "yes" or "unknown".
  # - `retry` is "never", "same", "later" or "other".
  # - `op_index` is the operation's index in its request.
  # - `txn_index` is the operation's index in its transaction.
  # - `oldest_revision` is the oldest revision that can be watched, after a compaction.
  Failure = Struct.new(:code, :applied, :retry, :leader, :message, :mod_revision, :op_index,
                       :txn_index, :oldest_revision, keyword_init: true) do
    # Creates a failure that is by default permanent and not applied.
    def self.of(code, message, **rest)
      new(code: code, message: message, applied: "no", retry: "never", **rest)
    end
  end

  # The base class of all dkv errors.
  class Error < StandardError
    attr_reader :failure

    # Wraps a Failure in the matching exception class.
    def self.of(failure)
      return Uncertain.new(failure) if failure.applied != "no"

      return Unavailable.new(failure) if failure.retry != "never"

      kinds = { "condition_failed" => ConditionFailed, "compacted" => Compacted }
      kinds.fetch(failure.code, Rejected).new(failure)
    end

    def initialize(failure)
      @failure = failure
      super("#{failure.code}: #{failure.message}")
    end

    def code = failure.code
  end

  # The request was not applied and never will be, so retrying it is safe.
  class Rejected < Error; end

  # The key is not at the expected revision. {#mod_revision} is its actual revision, or 0 if the key
  # does not exist.
  class ConditionFailed < Rejected
    def mod_revision = failure.mod_revision || 0
  end

  # The requested revision has been compacted. Read the current state and continue from there.
  class Compacted < Rejected; end

  # No node could serve the request before its deadline. A retry may succeed.
  class Unavailable < Rejected; end

  # The lock was not acquired in time. The waiter's key is removed from the queue.
  class LockTimeout < Rejected; end

  # The lease or the lock is not held any more. Stop the work that it protects.
  class LeaseLost < Rejected; end

  # The outcome of a write is unknown. Read the key before retrying, and note that the write may
  # still be applied after that read.
  class Uncertain < Error; end
end
