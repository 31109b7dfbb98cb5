#!/usr/bin/env ruby
# frozen_string_literal: true

# Competes for a lock with clients in other languages, and logs its writes and watch events.
#
#   contender.rb NAME LOCK PREFIX AFTER_REVISION TTL_S        with the cluster of $DKV_BUNDLE

require_relative "../lib/dkv"

abort "usage: contender.rb NAME LOCK PREFIX AFTER_REVISION TTL_S" unless ARGV.size == 5
NAME, LOCK, PREFIX, AFTER, TTL = ARGV
$stdout.sync = true

def print_line(*fields) = $stdout.write("#{fields.join(' ')}\n")
def now = Process.clock_gettime(Process::CLOCK_MONOTONIC, :nanosecond)

def write(kv, lock, step)
  value = "#{step}:#{NAME}:#{lock.token}"
  outcome = kv.transaction { |t| t.if_held(lock).then.put("#{PREFIX}turn", value) }
  print_line "wrote", outcome.store_revision, value if outcome
end

def run_critical_section(kv)
  kv.lock(LOCK, ttl: Float(TTL), timeout: 1) do |lock|
    start_ns = now
    write(kv, lock, "enter")
    sleep 0.02
    write(kv, lock, "leave")
    end_ns = now
    lock.held? ? print_line("held", lock.token, start_ns, end_ns) : print_line("lost", lock.token)
  end
rescue Dkv::LockTimeout, Dkv::Unavailable, Dkv::Uncertain
  nil
end

def print_events(kv)
  kv.watch(prefix: PREFIX, after: Integer(AFTER)) do |event|
    print_line "event", event.mod_revision, event.key, event.value if event.put?
    break if event.key == "#{PREFIX}end"
  end
end

Thread.report_on_exception = false
begin
  Dkv::Client.open(bundle: ENV.fetch("DKV_BUNDLE")) do |kv|
    watcher = Thread.new { print_events(kv) }
    run_critical_section(kv) while watcher.alive?
    watcher.join # raises the watch's error
  end
rescue Dkv::Error => e
  abort "contender: #{e.message}"
end
