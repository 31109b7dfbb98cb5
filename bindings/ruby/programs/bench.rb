#!/usr/bin/env ruby
# frozen_string_literal: true

# Measures put throughput and latency: `bench.rb --outstanding 64 --seconds 3 ...`.

require_relative "arguments"

kv, options = Arguments.read(outstanding: 64, seconds: 3, bytes: 64)
value = "v" * options[:bytes]
kv.put("bench/warm", value)
outstanding = Thread::Queue.new
latencies_ms = []
errors = 0
n = 0
started_at = Dkv::Engine.now
stop_at = started_at + options[:seconds]
until Dkv::Engine.now >= stop_at && outstanding.empty?
  while outstanding.size < options[:outstanding] && Dkv::Engine.now < stop_at
    outstanding << [kv.put_async("bench/#{(n += 1) % 10_000}", value), Dkv::Engine.now]
  end
  next if outstanding.empty?

  put, sent_at = outstanding.pop
  begin
    put.value
    latencies_ms << (Dkv::Engine.now - sent_at) * 1000
  rescue Dkv::Error
    errors += 1
  end
end
elapsed = Dkv::Engine.now - started_at
latencies_ms.sort!
percentile = lambda do |fraction|
  latencies_ms.empty? ? 0 : latencies_ms[(fraction * (latencies_ms.size - 1)).to_i]
end
puts format("%.0f puts/s, %d completed, %d errors, p50 %.1f ms, p99 %.1f ms",
            latencies_ms.size / elapsed, latencies_ms.size, errors,
            percentile.call(0.5), percentile.call(0.99))
kv.close
exit(1) if errors.positive?
