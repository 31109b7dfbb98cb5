# frozen_string_literal: true

require_relative "wire"

# Keys as the store returns them, and ranges of keys.
module Dkv
  # A key and its value, both binary strings. `key_revision`: of its last put. `created`: the
  # revision at which it was created. `version`: the number of puts since. `author`: who put it
  # last. `wall`: when, in Unix ms. `lease`: the id of its lease, 0 if it has none.
  Item = Struct.new(:key, :value, :key_revision, :created, :version, :author, :wall, :lease) do
    # From the protocol's array, which may have more elements.
    def self.of(fields) = new(*fields.first(members.size))
  end

  # What a transaction has listed: `items`, and a `token` for Client#list if there are more keys.
  Page = Struct.new(:items, :token)

  # The Range of all keys that begin with `prefix`: `Dkv.prefix("a/")` is `"a/"..."a0"`.
  def self.prefix(prefix)
    after = Wire.after(prefix)
    prefix.b...(after unless after.empty?)
  end
end
