#!/usr/bin/env ruby
# frozen_string_literal: true

# The driver for the conformance suite. Runs JSON commands from stdin on a thread pool, using only
# the public API, and writes the results to stdout.

require "json"
require_relative "../lib/dkv"

OUTSTANDING_MAX = 64

# The lease or lock that the driver currently holds.
module HeldResource
  class << self
    attr_accessor :current

    def release = current.is_a?(Dkv::LockGuard) ? current.release : current&.revoke
  end
end

# One command from the conformance suite.
class Command
  def initialize(fields)
    @fields = fields
  end

  def run(client)
    { "n" => @fields["n"], "ok" => execute(client.call) }
  rescue Dkv::Rejected => e
    { "n" => @fields["n"], "error" => error_fields(e, "rejected") }
  rescue Dkv::Uncertain => e
    { "n" => @fields["n"], "error" => error_fields(e, "uncertain") }
  end

  private

  def execute(client)
    case @fields["op"]
    when "put" then client.put(bytes("key"), bytes("value"), **write_options).to_h
    when "delete" then { "deleted" => client.delete(bytes("key"), **write_options)&.count || 0 }
    when "get" then item(client.get(bytes("key"), timeout: seconds))
    when "list" then { "items" => list(client) }
    when "status" then { "node" => client.status(timeout: seconds)["node"]["name"] }
    when "txn" then transaction(client)
    when "lease" then {}.tap { HeldResource.current = client.lease(ttl: seconds("ttl_ms")) }
    when "lock" then { "token" => lock(client) }
    when "held" then { "held" => HeldResource.current.held? }
    when "release" then {}.tap { HeldResource.release }
    when "watch" then { "events" => events(client) }
    else raise Dkv::Rejected, Dkv::Failure.of("unsupported", "unknown command #{@fields['op']}")
    end
  end

  def transaction(client)
    outcome = client.transaction(outcome: true) do |t|
      t.if_mod_revision bytes("key"), "=", @fields["expected"] if @fields["expected"]
      t.if_held HeldResource.current if @fields["guard"]
      t.then.put bytes("key"), bytes("value")
      t.else.get bytes("key")
    end
    found = outcome.results.first unless outcome.succeeded?
    { **outcome.to_h.except(:results), value: hex(found&.value) }
  end

  def lock(client)
    HeldResource.current =
      client.acquire(bytes("key"), ttl: seconds("ttl_ms"), timeout: seconds("wait_ms"))
    HeldResource.current&.token || 0
  end

  def events(client)
    watch = client.watch(prefix: bytes("prefix"), after: @fields["after"])
    watch.first(@fields["count"]).map { |it| [hex(it.key), hex(it.value), it.mod_revision] }
  ensure
    watch&.close
  end

  def list(client)
    given = %w[prefix start end].select { |name| @fields[name] }
    range = given.to_h { |name| [name.to_sym, bytes(name)] }
    client.list(**range, page_size: @fields["limit"] || 1000, timeout: seconds).map do |it|
      [hex(it.key), hex(it.value), it.mod_revision, it.create_revision, it.version]
    end
  end

  def item(item)
    return { "found" => false } unless item

    { found: true, **item.to_h.except(:key, :timestamp_ms, :lease), value: hex(item.value) }
  end

  def write_options
    { expected: @fields["expected"], timeout: seconds,
      kind: @fields["session"] == false ? :once : :write }.compact
  end

  def seconds(name = "timeout_ms") = @fields[name]&.fdiv(1000)
  def bytes(name) = [@fields[name].to_s].pack("H*")
  def hex(bytes) = bytes&.unpack1("H*")

  def error_fields(error, kind)
    error.failure.to_h.compact.merge(class: kind)
  end
end

# Returns a lambda that returns the client, or raises the error that prevented its creation.
def client_provider(environment)
  files = { trust: "DKV_TRUST", certificate: "DKV_CERTIFICATE", key: "DKV_KEY", bundle: "DKV_BUNDLE" }
  options = files.transform_values { |it| environment[it] }
  options[:insecure] = environment["DKV_INSECURE"] == "1"
  timeout = (environment["DKV_TIMEOUT_MS"] || 5000).to_i / 1000.0
  client = Dkv::Client.new(environment["DKV_ENDPOINTS"]&.split(","), **options, timeout: timeout)
  -> { client }
rescue Dkv::Rejected => e
  -> { raise e }
end

client = client_provider(ENV)
$stdout.sync = true
puts JSON.generate("ready" => "dkv-ruby #{Dkv::VERSION}", "outstanding" => OUTSTANDING_MAX,
                   "bundle" => true, "offers" => %w[txn lease watch lock])
lines = Thread::SizedQueue.new(1)
stdout_mutex = Mutex.new
threads = Array.new(OUTSTANDING_MAX) do
  Thread.new do
    while (text = lines.pop)
      response = JSON.generate(Command.new(JSON.parse(text)).run(client))
      stdout_mutex.synchronize { $stdout.write("#{response}\n") }
    end
  end
end
$stdin.each_line { |text| lines << text }
lines.close
threads.each(&:join)
HeldResource.release
begin
  client.call.close
rescue Dkv::Rejected
  nil # The client was never created.
end
