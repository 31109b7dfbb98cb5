#!/usr/bin/env ruby
# frozen_string_literal: true

# Increments counters with compare-and-swap during node failures, and checks that no acknowledged
# increment is lost or duplicated.
#
# Each of the `--counters` keys has its own thread. After a write with an unknown outcome, the
# thread reads the key. If the write is not visible, it stays in doubt: it can still be applied
# until the key's revision changes. Prints `exact` and exits with code 0 if all counters match.

require_relative "arguments"

# One counter key and its expected state.
class Counter
  # The cluster may be without a leader for longer than a call's deadline.
  READ_TIMEOUT = 30

  attr_reader :acknowledged, :uncertain, :applied_late, :rejected, :exact

  def initialize(client, key)
    @client = client
    @key = key
    @acknowledged = 0
    @uncertain = 0
    @applied_late = 0
    @rejected = 0
    @in_doubt = false # Whether a write that expects the current revision may still be applied.
  end

  def run(stop_at)
    update_state(*read)
    increment while Dkv::Engine.now < stop_at
    verify
    @exact = true
  rescue StandardError => e
    warn "#{@key}: #{e.message}"
  end

  private

  def increment
    written = @client.put(@key, (@count + 1).to_s, expected: @revision)
    update_state(@count + 1, written.mod_revision)
    @acknowledged += 1
  rescue Dkv::ConditionFailed => e
    verify
    raise unless e.mod_revision == @revision

    @applied_late += 1
  rescue Dkv::Rejected
    @rejected += 1
  rescue Dkv::Uncertain
    @uncertain += 1
    @in_doubt = true
    verify
  end

  # Reads the key and checks it against the expected state. There is no other writer, and all writes
  # in doubt expect the same revision, so the counter can be at most one ahead.
  def verify
    count, revision = read
    return if [count, revision] == [@count, @revision]
    return update_state(count, revision) if @in_doubt && count == @count + 1

    raise "counter is #{count} at revision #{revision}, " \
          "expected #{@count} at revision #{@revision}" \
          "#{' or one more increment' if @in_doubt}"
  end

  # Once the revision has changed, no write in doubt can be applied any more.
  def update_state(count, revision)
    @count = count
    @revision = revision
    @in_doubt = false
  end

  def read
    deadline ||= Dkv::Engine.now + READ_TIMEOUT
    item = @client.get(@key)
    item ? [item.value.to_i, item.mod_revision] : [0, 0]
  rescue Dkv::Error
    Dkv::Engine.now < deadline ? retry : raise
  end
end

kv, options = Arguments.read(counters: 4, seconds: 20)
stop_at = Dkv::Engine.now + options[:seconds]
counters = Array.new(options[:counters]) { |index| Counter.new(kv, "counter/#{index}") }
counters.map { |counter| Thread.new { counter.run(stop_at) } }.each(&:join)
exact = counters.all?(&:exact)
puts "#{exact ? 'exact' : 'NOT EXACT'}: #{counters.sum(&:acknowledged)} acknowledged, " \
     "#{counters.sum(&:uncertain)} uncertain " \
     "(#{counters.sum(&:applied_late)} of them applied late), " \
     "#{counters.sum(&:rejected)} rejected"
kv.close
exit(exact)
