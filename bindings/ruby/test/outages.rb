# frozen_string_literal: true

# Leases, watches and locks while the nodes of the cluster are killed and frozen.

require_relative "cluster_case"

class OutageTest < ClusterCase
  # Returns each node's PID by name. `status` goes to a random node, so it is repeated until all
  # three have responded.
  def pids
    found = {}
    found.store(*@kv.status["node"].values_at("name", "pid")) until found.size == 3
    found
  end

  def kill_leader
    nodes = pids
    leader = nil
    leader = nodes[@kv.call("members")["leader"]] until leader
    Process.kill(:KILL, leader)
  end

  def with_nodes_paused
    nodes = pids.values
    Process.kill(:STOP, *nodes)
    yield
  ensure
    Process.kill(:CONT, *nodes) if nodes
  end

  def test_holders_exclude_each_other_and_a_watch_misses_nothing_while_leaders_are_killed
    watch = @kv.watch(key("turn"), after: @kv.put(key("turn"), "").mod_revision)
    watching = in_background { watch.take_while(&:put?) }
    written = Thread::Queue.new
    counters = Array.new(3) { client }.map { |kv| in_background { count(kv, written) until @stop } }
    acquisitions = Array.new(3) do
      Array.new(10) { written.pop }.tap { kill_leader }
    end.flatten(1)
    @stop = true
    counters.each(&:join)
    acquisitions << written.pop until written.empty?
    @kv.delete(key("turn"))
    assert_equal (1..acquisitions.size).map(&:to_s), acquisitions.sort.map(&:last)
    assert_equal(acquisitions.sort, watching.value.map { |it| [it.mod_revision, it.value] })
    await_no_keys
  end

  # Increments without compare-and-swap, so only the lock prevents lost updates.
  def count(kv, written)
    kv.lock(name, ttl: LONG_TTL) do
      step = (kv.get(key("turn")).value.to_i + 1).to_s
      written << [kv.put(key("turn"), step).mod_revision, step]
    end
  end

  def test_a_lock_is_renewed_after_a_failover_while_three_threads_compute
    @kv.lock(name) do |lock|
      kill_leader
      busy = Array.new(3) { Thread.new { loop { (1..10_000).sum { |it| it * it } } } }
      # Only a renewal can keep the lock for longer than this.
      refute lock.wait_lost(lock.left)
      assert(@kv.transaction { |t| t.if_held lock })
    ensure
      busy&.each(&:kill)
    end
  end

  def test_outage_loses_the_lock_and_the_waiter_acquires_it_afterwards
    held = @kv.acquire(name, ttl: 6)
    waiter, = start_contender { client.lock(name, ttl: 2, &:token) }
    with_nodes_paused do
      assert held.wait_lost
      assert_match(/not renewed in time/, assert_raises(Dkv::LeaseLost) { held.check! }.message)
    end
    assert_operator waiter.value, :>, held.token
    refute_predicate held, :held?
    assert_nil(@kv.transaction { |t| t.if_held held })
  end

  def test_lock_and_watch_report_an_outage_and_its_end
    kv = client(timeout: 1)
    watch = kv.watch(prefix: key, after: @kv.put(key, "").mod_revision)
    kv.lock(name) { nil } # Only a client that has reached a node waits through an outage.
    _, log = capture_io do
      waiters = []
      with_nodes_paused do
        waiters << in_background { kv.lock(name, value: "secret") { nil } }
        waiters << in_background { watch.pop }
        sleep 0.1 until $stderr.string.scan(/^dkv: cannot \w+/).uniq.size == 2
      end
      waiters.each(&:join)
    end
    ["acquire lock #{name.inspect}", "continue a watch"].each do |action|
      assert_includes log, "dkv: cannot #{action}, retrying: timeout: "
      assert_includes log, "dkv: able to #{action} again\n"
    end
    refute_includes log, "secret"
  end

  def test_lease_reports_failing_renewals_and_their_end
    @kv.lease(ttl: 21) do |lease|
      action = "renew lease #{lease.id.to_s(16)}"
      _, log = capture_io do
        with_nodes_paused { nil until $stderr.string.include?(action) || lease.wait_lost(0.1) }
        nil until $stderr.string.include?("able to") || lease.wait_lost(0.1)
      end
      assert_includes log, "dkv: cannot #{action}, retrying: timeout: "
      assert_includes log, "dkv: able to #{action} again\n" if lease.held?
    end
  end

  def test_acquisition_interrupted_before_its_response_leaves_no_key
    @kv.put(key, "") # opens the session
    changes = @kv.watch(prefix: key, after: @kv.delete(key).store_revision)
    with_nodes_paused do
      attempt = in_background { @kv.lock(name, ttl: LONG_TTL) { flunk } }
      Thread.pass until attempt.backtrace&.any?(/in .(Dkv::Future#)?value'/)
      attempt.kill.join
    end
    assert_equal [true, false], changes.first(2).map(&:put?)
  end
end
