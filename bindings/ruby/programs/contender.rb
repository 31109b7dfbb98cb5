#!/usr/bin/env ruby
# frozen_string_literal: true

# Contends for a lock with the programs of the other languages, and tells what it holds and sees.
#
#   contender.rb NAME LOCK PREFIX AFTER_REVISION TTL_S        with the cluster of $DKV_BUNDLE

require_relative "../lib/dkv"

abort "usage: contender.rb NAME LOCK PREFIX AFTER_REVISION TTL_S" unless ARGV.size == 5
NAME, LOCK, PREFIX, AFTER, TTL = ARGV
$stdout.sync = true

def say(*words) = $stdout.write("#{words.join(' ')}\n")
def now = Process.clock_gettime(Process::CLOCK_MONOTONIC, :nanosecond)

def write(kv, lock, step)
  value = "#{step}:#{NAME}:#{lock.token}"
  outcome = kv.transaction { |t| t.if_held(lock).then.put("#{PREFIX}turn", value) }
  say "wrote", outcome.revision, value if outcome.succeeded?
end

def take_turn(kv)
  kv.lock(LOCK, ttl: Float(TTL), timeout: 1) do |lock|
    from = now
    write(kv, lock, "enter")
    sleep 0.02
    write(kv, lock, "leave")
    to = now
    lock.held? ? say("held", lock.token, from, to) : say("lost", lock.token)
  end
rescue Dkv::LockTimeout, Dkv::Unavailable, Dkv::Uncertain
  nil
end

def follow(kv)
  kv.watch(prefix: PREFIX, after: Integer(AFTER)) do |event|
    say "event", event.revision, event.key, event.value if event.put?
    break if event.key == "#{PREFIX}end"
  end
end

Thread.report_on_exception = false
begin
  Dkv::Client.open(bundle: ENV.fetch("DKV_BUNDLE")) do |kv|
    watching = Thread.new { follow(kv) }
    take_turn(kv) while watching.alive?
    watching.join # raises the watch's error
  end
rescue Dkv::Error => e
  abort "contender: #{e.message}"
end
