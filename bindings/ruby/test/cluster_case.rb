# frozen_string_literal: true

require "minitest/autorun"
require "timeout"
require_relative "../lib/dkv"

# The base class for tests against the cluster of with_cluster.sh. Each test has its own key prefix.
class ClusterCase < Minitest::Test
  TEST_TIMEOUT = 180 # seconds after which a test that hangs fails
  LONG_TTL = 3600 # Never expires during a test, so only a revocation can remove a key.

  def setup
    @clients = []
    @kv = client
  end

  def teardown = @clients.each(&:close)
  def capture_exceptions(&block) = super() { Timeout.timeout(TEST_TIMEOUT, &block) }

  def client(**options)
    Dkv::Client.new(bundle: ENV.fetch("DKV_BUNDLE"), timeout: 30, **options).tap { |it| @clients << it }
  end

  def key(rest = "") = "#{name}/#{rest}"
  def stored_keys = @kv.list(prefix: key)

  # Starts a thread whose exception is reported only by `value` or `join`.
  def in_background
    Thread.new do
      Thread.current.report_on_exception = false
      yield
    end
  end

  # Runs the block in a thread and waits until it writes a key. Returns the thread and the put
  # Event.
  def start_contender(&block)
    puts = @kv.watch(prefix: key)
    [in_background(&block), puts.find(&:put?)]
  ensure
    puts&.close
  end

  # Returns once this test has no keys.
  def await_no_keys
    changes = @kv.watch(prefix: key)
    changes.pop until stored_keys.empty?
    pass
  ensure
    changes&.close
  end
end
