# frozen_string_literal: true

require_relative "result"
require_relative "wire"

# The results of reads and writes, and ranges of keys.
module Dkv
  # A key and its value, both binary strings, with their metadata.
  #
  # - `mod_revision` is the revision of the last put.
  # - `create_revision` is the revision at which the key was created.
  # - `version` is the number of puts since creation.
  # - `author` is the certificate name of the last writer.
  # - `timestamp_ms` is the wall-clock time of the last put, in Unix milliseconds.
  # - `lease` is the lease ID, or 0 if the key has no lease.
  Item = Result.define(:key, :value, :mod_revision, :create_revision, :version, :author,
                       :timestamp_ms, :lease) do
    # Builds an item from a protocol array, ignoring extra elements.
    def self.of(values) = new(*values.first(fields.size))
  end

  # The result of a list in a transaction. If it is truncated, pass `token` to {Client#list}.
  # `store_revision` is the revision at which the items were read.
  Page = Result.define(:items, :token, :store_revision)

  # The result of a put. Use its `mod_revision` for `expected:`, or to watch later changes.
  Written = Result.define(:mod_revision)

  # The result of a delete that found its key. `count` is the number of deleted keys, and
  # `store_revision` the revision of the deletion.
  Deleted = Result.define(:count, :store_revision)

  # Returns the range of all keys with a prefix: `Dkv.prefix("a/")` is `"a/"..."a0"`.
  # @param prefix [String]
  # @return [Range]
  def self.prefix(prefix)
    range_end = Wire.prefix_end(prefix)
    prefix.b...(range_end unless range_end.empty?)
  end
end
