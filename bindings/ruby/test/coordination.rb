# frozen_string_literal: true

# Transactions, leases, watches and locks, against a cluster that stays up.

require_relative "cluster_case"

class TransactionTest < ClusterCase
  def holds?(&compare) = @kv.transaction(&compare)

  def test_one_branch_is_executed_and_its_results_have_their_types
    @kv.put(key("n"), "1")
    claim = lambda do |t|
      t.if_absent key("owner")
      t.then.put(key("owner"), "é").add(key("n"), -3).get(key("none")).list(Dkv.prefix(key))
      t.else.get key("owner")
    end
    assert_match(/outcome: true/, assert_raises(ArgumentError) { @kv.transaction(&claim) }.message)
    first = @kv.transaction(outcome: true, &claim)
    *plain, page = first.results
    assert_equal [true, [1, -2, nil]], [first.succeeded?, plain]
    assert_equal [["-2", "é".b], nil], [page.items.map(&:value), page.token]
    second = @kv.transaction(outcome: true, &claim)
    assert_equal [false, [@kv.get(key("owner"))]], [second.succeeded?, second.results]
    assert_equal first.store_revision, second.results.first.mod_revision
  end

  def test_compares_of_keys_and_ranges
    a = @kv.put(key("a"), "1").mod_revision
    @kv.put(key("b"), "2")
    last = @kv.put(key("a"), "3").mod_revision
    assert(holds? { |t| t.if_create_revision(key("a"), "=", a).if_mod_revision(key("a"), :"=", last) })
    assert(holds? { |t| t.if_version(key("a"), ">", 1).if_exists(key("b")).if_lease(key("b"), "=", 0) })
    assert(holds? { |t| t.if_count(key("a")..key("b"), "=", 2).if_count(key("a")...key("b"), "=", 1) })
    assert_raises(ArgumentError) { holds? { |t| t.if_count(key, "=", 2) } }
    refute(holds? { |t| t.if_value Dkv.prefix(key), "=", "3" })
    assert_raises(ArgumentError) { @kv.transaction { |t| t.then.delete(""..."") } }
  end

  def test_a_nested_write_and_a_refused_operation
    @kv.put(key("text"), "x")
    error = assert_raises(Dkv::ConditionFailed) do
      @kv.transaction { |t| t.then.put(key("a"), "1").add(key("text")) }
    end
    assert_equal 1, error.failure.txn_index
    outcome = @kv.transaction { |t| t.then.transaction { |it| it.then.delete Dkv.prefix(key) } }
    assert_equal [Dkv::Outcome.new(true, [1], outcome.store_revision)], outcome.results
  end
end

class LeaseTest < ClusterCase
  def test_keys_are_deleted_when_the_block_exits
    value = @kv.lease(ttl: LONG_TTL) do |lease|
      @kv.put(key, "1", lease: lease)
      @kv.put(key, "2", ignore_lease: true)
      assert_equal lease.id, @kv.get(key).lease
      assert_operator lease.left, :<=, 0.9 * LONG_TTL
      :done
    end
    assert_equal [:done, []], [value, stored_keys]
  end

  def test_lease_is_renewed_and_reports_its_loss
    lease = @kv.lease(ttl: 6)
    lost = Thread::Queue.new
    lease.on_lost { lost << :notified }
    @kv.transaction { |t| t.then.lease_grant(77, ttl: 7).put(key, "", lease: 77) }
    await_no_keys
    assert_predicate lease, :held?
    @kv.call("lease_revoke", lease.id)
    assert_equal :notified, lost.pop
    assert_match(/expired or been revoked/, assert_raises(Dkv::LeaseLost) { lease.check! }.message)
  end

  def test_closing_the_client_loses_the_lease_without_revoking_it
    other = client
    lease = other.lease(ttl: LONG_TTL)
    other.put(key, "", lease: lease)
    other.close
    assert_equal [false, 1], [lease.held?, stored_keys.size]
    assert_equal "connection_lost", assert_raises(Dkv::Rejected) { other.lease }.code
  end

  def test_revoke_bypasses_the_outstanding_call_limit
    other = client
    other.lease(ttl: LONG_TTL) do |lease|
      other.put(key, "", lease: lease)
      poll = ["watch", "quiet".b, "quiet\0".b, 1 << 40, nil, 60_000]
      refused = Enumerator.produce { other.call_async(*poll) }.find(&:settled?)
      assert_equal "busy", assert_raises(Dkv::Unavailable) { refused.value }.code
    end
    assert_empty stored_keys
  end
end

class WatchTest < ClusterCase
  def test_each_start_position
    first = @kv.put(key("a"), "1").mod_revision
    @kv.put(key("a"), "2")
    @kv.put(key("b"), "3")
    watches = [@kv.watch(prefix: key), @kv.watch(prefix: key, after: first),
               @kv.watch(prefix: key, initial: true), @kv.watch(key("a"), initial: true)]
    @kv.put(key("ab"), "4")
    @kv.delete(key("a"))
    seen = watches.map { |watch| watch.take_while(&:put?).map(&:value) }
    assert_equal [%w[4], %w[2 3 4], %w[2 3 4], %w[2]], seen
  end

  # Nodes interpret start revision 0 as "now", which would silently skip all earlier changes.
  def test_negative_start_revision_is_rejected
    assert_raises(ArgumentError) { @kv.watch(key, after: -1) }
  end

  def test_break_and_timeouts_lose_no_event
    watch = @kv.watch(key, prev_kv: true)
    assert_nil watch.pop(timeout: 0.01)
    assert_raises(Timeout::Error) { Timeout.timeout(0.01) { watch.pop } }
    %w[1 2 3].each { |it| @kv.put(key, it) }
    assert_equal "1", watch.each { |event| break event.value }
    assert_equal "2", watch.each.next.value
    assert_equal %w[2], watch.lazy.map { |it| it.prev_kv.value }.first(1)
  end

  def test_revision_split_across_responses_has_one_last_event
    Array.new(1500) { |n| @kv.put_async(key(n), "") }.each(&:value)
    watch = @kv.watch(prefix: key)
    @kv.transaction { |t| t.then.delete Dkv.prefix(key) }
    events = watch.first(1500)
    assert_equal [1500, [events.last]], [events.uniq(&:key).size, events.select(&:last)]
  end

  def test_compaction_is_an_error
    first = @kv.put(key, "1").mod_revision
    second, = Array.new(2) { @kv.put(key, "2").mod_revision }
    @kv.call("compact", @kv.put(key, "3").mod_revision)
    assert_raises(Dkv::Compacted) do # a node that has not compacted yet still has the change
      loop { assert_equal second, @kv.watch(key, after: first) { |it| break it.mod_revision } }
    end
  end

  def test_closing_the_watch_or_client_unblocks_readers
    watches = Array.new(2) { @kv.watch(key) }
    readers = watches.map { |watch| in_background { watch.to_a } }
    Thread.pass until readers.all?(&:stop?)
    watches.first.close
    assert_empty readers.first.value
    @kv.close
    assert_equal "connection_lost", assert_raises(Dkv::Rejected) { readers.last.value }.code
  end

  # Counts the long polls on all three nodes. `status` goes to a random node, so it is repeated.
  def active_polls
    found = {}
    @kv.status.then { |it| found[it["node"]["name"]] = it["state_machine"]["watches"] } until found.size == 3
    found.values.sum
  end

  def test_close_cancels_the_poll_on_the_node
    nil until active_polls.zero?
    watch = @kv.watch(key)
    # `close` does not wait for the node. A poll that is not cancelled stays for at least 12 s.
    Timeout.timeout(11, Minitest::Assertion, "the poll was not cancelled") do
      watch.pop(timeout: 0) until active_polls == 1
      watch.close
      nil until active_polls.zero?
    end
    pass
  end
end

class LockTest < ClusterCase
  def lock(kv = @kv, **options, &block) = kv.lock(name, ttl: LONG_TTL, **options, &block)
  def acquire(**options) = @kv.acquire(name, ttl: LONG_TTL, **options)
  def fenced?(lock) = @kv.transaction { |t| t.if_held lock }

  def test_threads_take_turns_with_rising_tokens
    acquisitions = []
    threads = Array.new(4) do
      in_background { 5.times { lock { |it| acquisitions << it.token << (fenced?(it) && it.token) } } }
    end
    threads.each(&:join)
    assert_equal [acquisitions.sort, 20, []], [acquisitions, acquisitions.uniq.size, stored_keys]
  end

  def test_lock_is_lost_if_its_key_can_never_be_watched
    @kv.define_singleton_method(:watch) do |*, **|
      raise Dkv::Rejected, Dkv::Failure.of("unsupported", "no watches here")
    end
    lock do |held|
      assert held.wait_lost(10)
      assert_match(/no watches here/, assert_raises(Dkv::LeaseLost) { held.check! }.message)
    end
  end

  def test_try_and_timeout_leave_no_key
    assert_nil @kv.holder(name)
    @kv.try_acquire(name, value: "me") do |held|
      assert_equal ["me", held.token], @kv.holder(name).to_h.values_at(:value, :create_revision)
      assert_nil @kv.try_acquire(name) { flunk }
      assert_nil acquire(timeout: 0.1)
      assert_raises(ArgumentError) { lock(timeout: 0) }
      assert_raises(Dkv::LockTimeout) { lock(timeout: 0.1) { flunk } }
      assert_equal 1, stored_keys.size
    end || flunk
  end

  def test_timeouts_may_be_infinite
    [Float::INFINITY, Float::MAX, 1 << 64].each do |timeout|
      held = acquire
      waiter, = start_contender { lock(client(timeout: timeout), timeout: timeout, &:held?) }
      assert_nil waiter.join(0.1)
      held.release
      assert waiter.value
      assert_empty stored_keys
    end
  end

  def test_nan_timeout_fails_only_its_call
    lock do |held|
      assert_raises(ArgumentError) { @kv.get(key, timeout: Float::NAN) }
      assert fenced?(held)
    end
  end

  def test_unrelated_keys_are_ignored
    @kv.put(key("0"), "")
    @kv.lock(key("longer")) do
      lock { assert_raises(Dkv::LockTimeout) { lock(timeout: 0) { flunk } } }
    end
  end

  def test_a_waiter_does_not_take_over_from_a_waiter_that_gives_up
    held = acquire
    quitter, = start_contender { lock { flunk } }
    waiter, = start_contender { lock { held.held? } }
    quitter.kill.join
    assert_nil waiter.join(0.3)
    held.release
    refute waiter.value
  end

  def test_waiter_requeues_after_its_key_is_detached_and_reattached
    held = acquire
    waiter, entry = start_contender { lock(&:token) }
    @kv.put(entry.key, "")
    @kv.put(entry.key, "", lease: entry.lease)
    held.release
    assert_operator waiter.value, :>, entry.create_revision
  end

  def test_detaching_the_key_fences_and_notifies_the_holder
    lock do |held|
      lock_item = @kv.holder(name)
      3.times do
        @kv.put(lock_item.key, "", ignore_lease: true)
        nil until fenced?(held)
      end
      assert_predicate held, :held?
      @kv.put(lock_item.key, "")
      refute fenced?(held)
      assert held.wait_lost
      await_no_keys
    end
  end

  def test_fence_fails_after_the_key_is_detached_and_reattached
    lock do |held|
      lock_item = @kv.holder(name)
      fenced = Dkv::Transaction.new { |t| t.if_held held }
      @kv.put(lock_item.key, "")
      # This fails if the holder has already revoked the lease.
      @kv.put_async(lock_item.key, "", lease: lock_item.lease).wait
      refute @kv.call("read_txn", fenced.body).first
    end
  end

  def test_every_block_exit_releases_the_lock
    ways = [-> { lock { break } }, -> { lock { return } }, -> { catch { |it| lock { throw it } } },
            -> { assert_raises(Dkv::LeaseLost) { lock { |it| it.tap(&:release).check! } } },
            -> { start_contender { lock { sleep } }.first.kill.join }]
    ways.each do |way|
      way.call
      await_no_keys
    end
  end

  # Runs the block repeatedly, interrupting it at the first library line, then the second, and so
  # on.
  def interrupted_at_each_line(&work)
    library = File.expand_path("../lib", __dir__)
    thread = Thread.current
    (1..).find do |lines|
      trace = TracePoint.new(:line) do |it|
        next unless Thread.current == thread && it.path.start_with?(library)

        thread.raise(Timeout::Error) if (lines -= 1).zero?
      end
      trace.enable(&work)
      true
    rescue Timeout::Error
      await_no_keys
      false
    end
  end

  def test_an_interrupt_at_any_line_leaves_no_key
    @kv.put(name, "") # opens the session
    assert_operator interrupted_at_each_line { lock { nil } }, :>, 100
    await_no_keys
  end

  def test_ctrl_c_releases_the_lock_before_exit
    program = <<~RUBY
      Dkv::Client.open(bundle: ENV["DKV_BUNDLE"], timeout: 30) do |kv|
        trap(:INT, "DEFAULT")
        kv.lock("#{name}", ttl: #{LONG_TTL}) { Process.kill(:INT, $$) && sleep }
      end
    RUBY
    system("ruby", "-I#{__dir__}/../lib", "-rdkv", "-e", program, err: File::NULL)
    assert_equal [Signal.list["INT"], []], [Process.last_status.termsig, stored_keys]
  end

  def test_process_exits_quietly_while_another_thread_holds_the_lock
    program = <<~RUBY
      kv = Dkv::Client.new(bundle: ENV["DKV_BUNDLE"], timeout: 30)
      held = Thread::Queue.new
      Thread.new { kv.lock("#{name}") { |it| held.push(it.on_lost { puts "lost" }) && sleep } }
      held.pop
    RUBY
    command = ["ruby", "-I#{__dir__}/../lib", "-rdkv", "-e", program]
    assert_empty IO.popen(command, err: %i[child out], &:read)
    assert_predicate Process.last_status, :success?
  end

  def test_closing_the_client_takes_its_waiter_out_of_the_queue
    other = client
    lock do
      waiter, = start_contender { lock(other) { flunk } }
      other.close
      assert_equal "connection_lost", assert_raises(Dkv::Rejected) { waiter.value }.code
    end
    await_no_keys
  end

  def test_a_forked_child_holds_and_releases_nothing
    watch = @kv.watch(key("quiet")).tap { |it| it.pop(timeout: 0) }
    lock do |held|
      child = fork do
        assert_equal [false, true], [held.held?, held.wait_lost]
        assert_match(/fork/, assert_raises(Dkv::Rejected) { watch.pop }.message)
        [held.release, watch.close, @kv.close]
        exit!(true)
      ensure
        exit!(false)
      end
      assert_predicate Process.wait2(child).last, :success?
      assert fenced?(held)
    end
  end

  def test_a_cluster_that_was_never_reached_raises_unavailable
    Dkv::Client.open("127.0.0.1:1", insecure: true, timeout: 0.1) do |unreachable|
      assert_raises(Dkv::Unavailable) { lock(unreachable) { flunk } }
      assert_raises(Dkv::Unavailable) { unreachable.watch(key, after: 0) }
    end
  end
end
