# frozen_string_literal: true

# Leases, watches and locks while the nodes of the cluster are killed and frozen.

require_relative "cluster_case"

class OutageTest < ClusterCase
  # Each node's name and pid. A client asks any node, and a killed one is started again.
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

  def frozen
    nodes = pids.values
    Process.kill(:STOP, *nodes)
    yield
  ensure
    Process.kill(:CONT, *nodes) if nodes
  end

  def test_holders_exclude_each_other_and_a_watch_misses_nothing_while_leaders_are_killed
    watch = @kv.watch(key("turn"), after: @kv.put(key("turn"), ""))
    watching = aside { watch.take_while(&:put?) }
    written = Thread::Queue.new
    counters = Array.new(3) { client }.map { |kv| aside { count(kv, written) until @enough } }
    turns = Array.new(3) do
      Array.new(10) { written.pop }.tap { kill_leader }
    end.flatten(1)
    @enough = true
    counters.each(&:join)
    turns << written.pop until written.empty?
    @kv.delete(key("turn"))
    assert_equal (1..turns.size).map(&:to_s), turns.sort.map(&:last)
    assert_equal(turns.sort, watching.value.map { |it| [it.revision, it.value] })
    await_no_keys
  end

  # Nothing but the lock keeps two from counting the same step.
  def count(kv, written)
    kv.lock(name, ttl: LONG) do
      step = (kv.get(key("turn")).value.to_i + 1).to_s
      written << [kv.put(key("turn"), step), step]
    end
  end

  def test_a_holder_gives_up_when_no_node_answers_and_a_waiter_waits_that_out
    held = @kv.lock(name, ttl: 6)
    waiter, = queued { client.lock(name, ttl: 2, &:token) }
    frozen do
      assert held.wait
      assert_match(/not renewed in time/, assert_raises(Dkv::LeaseLost) { held.check! }.message)
    end
    assert_operator waiter.value, :>, held.token
    refute_predicate held, :held?
    refute_predicate @kv.transaction { |t| t.if_held held }, :succeeded?
  end

  def test_an_attempt_that_is_interrupted_before_its_answer_leaves_no_key
    @kv.put(key, "") # opens the session
    changes = @kv.watch(prefix: key, after: @kv.delete(key))
    frozen do
      attempt = aside { @kv.lock(name, ttl: LONG) { flunk } }
      Thread.pass until attempt.backtrace&.any?(/in .(Dkv::Future#)?value'/)
      attempt.kill.join
    end
    assert_equal [true, false], changes.first(2).map(&:put?)
  end
end
