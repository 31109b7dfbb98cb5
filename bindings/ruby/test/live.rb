# frozen_string_literal: true

# Tests basic operations against the running cluster that with_cluster.sh provides.

require "minitest/autorun"
require_relative "../lib/dkv"

class LiveTest < Minitest::Test
  FILES = %i[trust certificate key].to_h { |name| [name, ENV.fetch("DKV_#{name.upcase}")] }.freeze
  BUNDLE = ENV.fetch("DKV_BUNDLE")
  WRITER_BUNDLE = ENV.fetch("DKV_WRITER_BUNDLE")
  UNREACHABLE = "127.0.0.1:1"

  def setup
    # The client must tolerate an unreachable endpoint.
    @kv = Dkv::Client.new([UNREACHABLE] + ENV.fetch("DKV_ENDPOINTS").split(","), **FILES)
  end

  def teardown = @kv.close

  def test_a_write_without_expected_is_unconditional
    2.times { @kv.put("unchecked", "a") }
    assert_equal 2, @kv.get("unchecked").version
    assert_equal 1, @kv.delete("unchecked").count
  end

  def test_keys
    key = "\0\xff key".b
    revision = @kv.put(key, "one").mod_revision
    item = @kv.get(key)
    assert_equal [key, "one", revision], [item.key, item.value, item.mod_revision]
    assert_equal "admin", item.author
    assert_operator @kv.put(key, "two", expected: revision).mod_revision, :>, revision
    error = assert_raises(Dkv::ConditionFailed) { @kv.put(key, "x", expected: revision) }
    assert_operator error.mod_revision, :>, revision
    assert_match(/key ".+" is at revision #{error.mod_revision}, expected #{revision}\z/,
                 error.message)
    assert_operator @kv.delete(key).store_revision, :>, error.mod_revision
    assert_nil @kv.delete(key)
    assert_nil @kv.get(key)
  end

  def test_a_write_without_a_session
    assert_operator @kv.put("single", "1", kind: :once).mod_revision, :>, 0
  end

  def test_empty_key_is_rejected
    assert_raises(Dkv::Rejected) { @kv.put("", "x") }
  end

  def test_oversized_value_is_rejected_without_affecting_other_calls
    concurrent_put = @kv.put_async("beside", "v")
    [2 << 20, 8 << 20].each do |bytes|
      assert_equal "too_large", assert_raises(Dkv::Rejected) { @kv.put("big", "x" * bytes) }.code
    end
    assert_operator concurrent_put.value.mod_revision, :>, 0
    assert_operator @kv.put("fits", "x" * (1 << 20)).mod_revision, :>, 0
  end

  def test_status_includes_the_node_name
    assert_includes %w[n1 n2 n3], @kv.status["node"]["name"]
  end

  def test_any_operation_can_be_called
    5.times { |n| @kv.put("range/#{n}", "v") }
    assert_equal [3, true], @kv.call("delete_range", "range/".b, "range0".b, 3)
    assert_equal "unsupported", assert_raises(Dkv::Rejected) { @kv.call("novel", "k".b) }.code
    future = @kv.call_async("hash") { |response| response.store_revision }
    assert_operator future.value, :>, 0
  end

  def test_unbatchable_writes_and_negative_increments
    body = MessagePack.pack([[], [["add", "sum".b, -2], ["get", "sum".b]], []])
    Array.new(20) { @kv.call_async("txn", body) }.each(&:value)
    Array.new(20) { @kv.call_async("put", "sum".b, "".b, nil, nil, nil, true) }.each(&:value)
    assert_equal(-41, @kv.call("add", "sum".b, -1))
    refused = MessagePack.pack([[], [["add", "sum".b], ["lease_revoke", 7]], []])
    assert_equal 1, assert_raises(Dkv::Rejected) { @kv.call("txn", refused) }.failure.txn_index
  end

  def test_long_poll_outlasts_the_attempt_and_call_timeouts
    revision = @kv.put("watched", "1").mod_revision + 1
    poll = @kv.call_async("watch", "watched".b, "watched\0".b, revision, nil, 30_000, timeout: 1)
    assert_empty @kv.call("watch", "quiet".b, "quiet\0".b, revision, nil, 2_000).first
    @kv.put("watched", "2")
    assert_equal "2", poll.value.dig(0, 0, 1)
  end

  def test_concurrent_puts_and_paginated_list
    puts = Array.new(1500) { |n| @kv.put_async("many/#{n}", n.to_s) }
    assert_equal 1500, puts.map(&:value).uniq.size
    # The puts shared messages, yet each result has the revision of its own key.
    revisions = @kv.list(prefix: "many/").to_h { |it| [it.value.to_i, it.mod_revision] }
    assert_equal revisions.sort.map(&:last), puts.map { |it| it.value.mod_revision }
    keys = @kv.list(prefix: "many/", page_size: 400).map(&:key)
    assert_equal [1500, keys.sort], [keys.size, keys]
    some = @kv.list(start: "many/1", end: "many/2", keys_only: true, serializable: true)
    assert_equal [nil], some.map(&:value).uniq
  end

  def test_error_names_the_unreachable_endpoint
    Dkv::Client.open(UNREACHABLE, **FILES) do |client|
      error = assert_raises(Dkv::Rejected) { client.put("k", "v", timeout: 0.2) }
      assert_match(/#{UNREACHABLE}: cannot connect/, error.message)
    end
  end

  def test_a_bundle_is_enough_to_connect
    Dkv::Client.open(bundle: BUNDLE) { |kv| assert kv.put("bundled", "v") }
    Dkv::Client.open(UNREACHABLE, bundle: BUNDLE, timeout: 0.5) do |client|
      assert_equal "timeout", assert_raises(Dkv::Rejected) { client.get("k") }.code
    end
    error = assert_raises(Dkv::Rejected) { Dkv::Client.new(bundle: WRITER_BUNDLE) }
    assert_match(/has no endpoints/, error.message)
    error = assert_raises(Dkv::Rejected) { Dkv::Client.new(bundle: BUNDLE, **FILES) }
    assert_match(/`bundle` cannot be combined/, error.message)
  end

  def as_writer(&block)
    Dkv::Client.open(ENV.fetch("DKV_ENDPOINTS").split(","), bundle: WRITER_BUNDLE, &block)
  end

  def assert_denied(kv, key, write_error)
    assert_equal "denied", assert_raises(*write_error) { kv.put(key, "v") }.code
    assert_equal "denied", assert_raises(Dkv::Rejected) { kv.get(key) }.code
  end

  def test_a_missing_grant_and_a_revoked_key_are_denied
    as_writer do |kv|
      @kv.call("access_role_grant", "@app", "app/".b, "app0".b, true)
      assert_operator kv.put("app/k", "v").mod_revision, :>, 0
      assert_denied(kv, "k", Dkv::Rejected)
      @kv.call("access_revoke", "app", (Time.now.to_i + 1) * 1000, Time.now.to_i + 3600)
      assert_denied(kv, "app/k", [Dkv::Rejected, Dkv::Uncertain])
    end
    as_writer { |new_client| assert_denied(new_client, "app/k", Dkv::Rejected) }
  end

  def test_closed_client_rejects_calls
    @kv.close
    assert_equal "connection_lost", assert_raises(Dkv::Rejected) { @kv.get("k") }.code
  end

  def test_forked_child_rejects_calls_and_can_close
    child = fork do
      code = begin
        @kv.get("k")
      rescue Dkv::Rejected => e
        e.code
      end
      @kv.close
      exit!(code == "connection_lost")
    end
    assert_predicate Process.wait2(child).last, :success?
    assert_operator @kv.put("k", "v").mod_revision, :>, 0
  end
end
