# frozen_string_literal: true

# Ruby client for dkv, a replicated key-value store. See Dkv::Client.
module Dkv
end

require_relative "dkv/client"
require_relative "dkv/version"
