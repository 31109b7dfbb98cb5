# frozen_string_literal: true

require "minitest/autorun"
require "timeout"
require_relative "../lib/dkv"

# A test against the cluster of ../with_cluster.sh, with keys of its own.
class ClusterCase < Minitest::Test
  PATIENCE = 180 # seconds after which a test that hangs fails
  LONG = 3600 # a TTL that ends in no test, so that only a revoke can remove a key

  def setup
    @clients = []
    @kv = client
  end

  def teardown = @clients.each(&:close)
  def capture_exceptions(&block) = super() { Timeout.timeout(PATIENCE, &block) }

  def client(**options)
    Dkv::Client.new(bundle: ENV.fetch("DKV_BUNDLE"), timeout: 30, **options).tap { |it| @clients << it }
  end

  def key(rest = "") = "#{name}/#{rest}"
  def queue = @kv.list(prefix: key)

  # A thread whose error only `value` tells.
  def aside
    Thread.new do
      Thread.current.report_on_exception = false
      yield
    end
  end

  # Starts a thread, and returns it and its Event once it has put a key of this test.
  def queued(&block)
    puts = @kv.watch(prefix: key)
    [aside(&block), puts.find(&:put?)]
  ensure
    puts&.close
  end

  # Returns once this test has no keys.
  def await_no_keys
    changes = @kv.watch(prefix: key)
    changes.pop until queue.empty?
    pass
  ensure
    changes&.close
  end
end
