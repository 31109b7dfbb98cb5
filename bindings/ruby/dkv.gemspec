# frozen_string_literal: true

require_relative "lib/dkv/version"

Gem::Specification.new do |spec|
  spec.name = "dkv"
  spec.version = Dkv::VERSION
  spec.summary = "Ruby client for dkv, a replicated key-value store"
  spec.description = "A dkv client with transactions, automatic lease renewal, resumable watches " \
                     "and distributed locks with fencing tokens. Requires libzmq and libsodium."
  spec.authors = ["the dkv authors"]
  spec.license = "MIT"
  spec.required_ruby_version = ">= 3.0"
  spec.files = Dir.glob(["lib/**/*.rb", "README.md", "LICENSE"], base: __dir__)
  spec.requirements = ["libzmq 4.2 or newer, with CURVE", "libsodium"]
  spec.metadata = { "rubygems_mfa_required" => "true" }
  spec.add_dependency "ffi", "~> 1.15"
  spec.add_dependency "ffi-rzmq", "~> 2.0", ">= 2.0.7"
  spec.add_dependency "msgpack", "~> 1.4"
end
