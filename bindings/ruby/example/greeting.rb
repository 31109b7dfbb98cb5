#!/usr/bin/env ruby
# frozen_string_literal: true

# Puts, reads, and puts only if nobody was faster. Run it against `make run`:
#   ruby example/greeting.rb ../../.local/certs/admin.dkvkey

require_relative "../lib/dkv"

begin
  Dkv::Client.open(bundle: ARGV.fetch(0, ".local/certs/admin.dkvkey")) do |kv|
    kv.put("greeting", "hello")
    item = kv.get("greeting")
    kv.put("greeting", "hi", expected: item.key_revision)
    kv.list(prefix: "greet").each do |it|
      puts "#{it.key} = #{it.value} (revision #{it.key_revision})"
    end
  end
rescue Dkv::ConditionFailed => e
  warn "somebody was faster: it is at revision #{e.key_revision}"
  exit 4
rescue Dkv::Uncertain => e
  abort "it may have happened: #{e.message}"
rescue Dkv::Rejected => e
  abort "it did not happen: #{e.message}"
end
