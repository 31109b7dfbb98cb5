#!/usr/bin/env ruby
# frozen_string_literal: true

# The conformance kit's hand inside this binding: does what a line of stdin says with the ordinary
# calls of the library, a thread a line, and writes what came of it to stdout. It adds nothing.

require "json"
require_relative "../lib/dkv"

OUTSTANDING_MAX = 64

# The lease or the lock that the driver has.
module Holding
  class << self
    attr_accessor :current

    def release = current.is_a?(Dkv::Lock) ? current.release : current&.revoke
  end
end

# One line of the kit, carried out.
class Line
  def initialize(fields)
    @fields = fields
  end

  def answer(client)
    { "n" => @fields["n"], "ok" => carry_out(client.call) }
  rescue Dkv::Rejected => e
    { "n" => @fields["n"], "error" => told(e, "rejected") }
  rescue Dkv::Uncertain => e
    { "n" => @fields["n"], "error" => told(e, "uncertain") }
  end

  private

  def carry_out(client)
    case @fields["op"]
    when "put" then { "key_revision" => client.put(bytes("key"), bytes("value"), **writing) }
    when "delete" then deleted(client.delete(bytes("key"), **writing))
    when "get" then item(client.get(bytes("key"), timeout: seconds))
    when "list" then { "items" => list(client) }
    when "status" then { "node" => client.status(timeout: seconds)["node"]["name"] }
    when "txn" then transaction(client)
    when "lease" then {}.tap { Holding.current = client.lease(ttl: seconds("ttl_ms")) }
    when "lock" then { "token" => lock(client) }
    when "held" then { "held" => Holding.current.held? }
    when "release" then {}.tap { Holding.release }
    when "watch" then { "events" => events(client) }
    else raise Dkv::Rejected, Dkv::Failure.of("unsupported", "The driver has no such op.")
    end
  end

  def transaction(client)
    outcome = client.transaction do |t|
      t.if_revision bytes("key"), "=", @fields["expected"] if @fields["expected"]
      t.if_held Holding.current if @fields["guard"]
      t.then.put bytes("key"), bytes("value")
      t.else.get bytes("key")
    end
    found = outcome.results.first unless outcome.succeeded?
    { succeeded: outcome.succeeded?, revision: outcome.revision, value: hex(found&.value) }
  end

  def lock(client)
    Holding.current = client.lock(bytes("key"), ttl: seconds("ttl_ms"), timeout: seconds("wait_ms"))
    Holding.current.token
  rescue Dkv::LockTimeout
    0
  end

  def events(client)
    watch = client.watch(prefix: bytes("prefix"), after: @fields["after"])
    watch.first(@fields["count"]).map { |it| [hex(it.key), hex(it.value), it.revision] }
  ensure
    watch&.close
  end

  def deleted(revision) = { "deleted" => revision.positive? ? 1 : 0, "key_revision" => revision }

  def list(client)
    given = %w[prefix start end].select { |name| @fields[name] }
    range = given.to_h { |name| [name.to_sym, bytes(name)] }
    client.list(**range, page: @fields["limit"] || 1000, timeout: seconds).map do |it|
      [hex(it.key), hex(it.value), it.key_revision, it.created, it.version]
    end
  end

  def item(item)
    return { "found" => false } unless item

    { found: true, **item.to_h.except(:key, :wall, :lease), value: hex(item.value) }
  end

  def writing
    { expected: @fields["expected"], timeout: seconds,
      kind: @fields["session"] == false ? :once : :write }
  end

  def seconds(name = "timeout_ms") = @fields[name]&.fdiv(1000)
  def bytes(name) = [@fields[name].to_s].pack("H*")
  def hex(bytes) = bytes&.unpack1("H*")

  def told(error, kind)
    error.failure.to_h.compact.merge(class: kind)
  end
end

# The client of the environment, or what raises why there is none.
def client_of(environment)
  files = { trust: "DKV_TRUST", certificate: "DKV_CERTIFICATE", key: "DKV_KEY", bundle: "DKV_BUNDLE" }
  files = environment["DKV_INSECURE"] == "1" ? {} : files.transform_values { |it| environment[it] }
  timeout = (environment["DKV_TIMEOUT_MS"] || 5000).to_i / 1000.0
  client = Dkv::Client.new(environment["DKV_ENDPOINTS"]&.split(","), **files, timeout: timeout)
  -> { client }
rescue Dkv::Rejected => e
  -> { raise e }
end

client = client_of(ENV)
$stdout.sync = true
puts JSON.generate("ready" => "dkv-ruby #{Dkv::VERSION}", "outstanding" => OUTSTANDING_MAX,
                   "bundle" => true, "offers" => %w[txn lease watch lock])
lines = Thread::SizedQueue.new(1)
said = Mutex.new
threads = Array.new(OUTSTANDING_MAX) do
  Thread.new do
    while (text = lines.pop)
      answer = JSON.generate(Line.new(JSON.parse(text)).answer(client))
      said.synchronize { $stdout.write("#{answer}\n") }
    end
  end
end
$stdin.each_line { |text| lines << text }
lines.close
threads.each(&:join)
Holding.release
begin
  client.call.close
rescue Dkv::Rejected
  nil # there was none
end
