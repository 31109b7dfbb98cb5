# frozen_string_literal: true

# What can go wrong, as two kinds that an application must tell apart.
#
#     Error
#     ├── Rejected            it did not happen, and will not
#     │   ├── ConditionFailed   the key is not at the expected revision
#     │   ├── Compacted         the history that was asked for is deleted
#     │   ├── Unavailable       no node could do it in time
#     │   ├── LockTimeout       somebody else still has the lock
#     │   └── LeaseLost         the lease or the lock is not held
#     └── Uncertain           it may have happened, or may yet
#
# This file owns the kinds. It knows nothing of sockets and attempts.
module Dkv
  # What a node, or this library, says of an operation that has no result. `applied` is "no", "yes"
  # or "unknown"; `retry` is "never", "same", "later" or "other"; `words` are for a person. `place`:
  # of the operation in its message; `at`: in its transaction. `first`: where a watch can begin.
  Failure = Struct.new(:code, :applied, :retry, :leader, :words, :key_revision, :place,
                       :at, :first, keyword_init: true) do
    # A failure that claims nothing happened, unless it is told otherwise.
    def self.of(code, words, **rest)
      new(code: code, words: words, applied: "no", retry: "never", **rest)
    end
  end

  class Error < StandardError
    attr_reader :failure

    # The failure as the kind of error that it is.
    def self.of(failure)
      return Uncertain.new(failure) if failure.applied != "no"

      return Unavailable.new(failure) if failure.retry != "never"

      kinds = { "condition_failed" => ConditionFailed, "compacted" => Compacted }
      kinds.fetch(failure.code, Rejected).new(failure)
    end

    def initialize(failure)
      @failure = failure
      super("#{failure.code}: #{failure.words}")
    end

    def code = failure.code
  end

  # It did not happen and will not. Doing it again is safe, if the code makes sense of that.
  class Rejected < Error; end

  # Somebody was faster: the key is at #key_revision (0: absent). Read it and decide anew.
  class ConditionFailed < Rejected
    def key_revision = failure.key_revision || 0
  end

  # The changes that were asked for are no longer kept. Read the keys again, and go on from there.
  class Compacted < Rejected; end

  # No node could do it before the deadline. It may work later.
  class Unavailable < Rejected; end

  # The time was over before the lock was free. No key of the attempt stays in its queue.
  class LockTimeout < Rejected; end

  # The lease or the lock is not held any more. Stop the work that it protects.
  class LeaseLost < Rejected; end

  # It may have happened, or may yet. Read before you do it again; what a read does not show may
  # still come.
  class Uncertain < Error; end
end
