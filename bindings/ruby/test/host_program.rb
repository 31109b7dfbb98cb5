# frozen_string_literal: true

# The client inside a program that keeps the interpreter busy, or that receives many signals.

require_relative "cluster_case"

class HostProgramTest < ClusterCase
  module Linux
    extend FFI::Library
    ffi_lib FFI::Library::LIBC
    attach_function :tgkill, %i[int int int], :int
  end

  # Methods of IO and File that are known to keep the interpreter lock.
  KEEP_THE_LOCK = %i[fileno write_nonblock].freeze

  # Yields a Set that collects the calls of ffi-rzmq's functions, IO and File that release the
  # interpreter lock, on this thread and on the I/O threads.
  def record_lock_releases
    calls = Set.new
    test_thread = Thread.current
    trace = TracePoint.new(:call, :c_call) do |call|
      next unless Thread.current == test_thread || Thread.current.name == "dkv"

      owners = [LibZMQ.singleton_class, IO, IO.singleton_class, File, File.singleton_class]
      next if !owners.include?(call.defined_class) || KEEP_THE_LOCK.include?(call.method_id)

      calls << call.method_id
    end
    trace.enable
    yield calls
  ensure
    trace.disable
  end

  # Each release costs up to 100 ms for every busy thread, so they are counted instead of timed.
  def test_only_the_poll_releases_the_interpreter_lock
    # This endpoint fails every handshake, so the client reconnects and checks its credentials.
    TCPServer.open("127.0.0.1", 0) do |server|
      accepted = Thread::Queue.new
      acceptor = in_background { loop { accepted << server.accept.close } }
      endpoints = [*ENV.fetch("DKV_ENDPOINTS").split(","), "127.0.0.1:#{server.addr[1]}"]
      @clients << kv = Dkv::Client.new(endpoints, bundle: ENV.fetch("DKV_BUNDLE"), timeout: 30)
      record_lock_releases do |calls|
        kv.lock(name) do |lock|
          kv.put(key, lock.token.to_s)
          kv.watch(key, initial: true) { break }
          accepted.clear
          2.times { accepted.pop }
        end
        assert_equal [:zmq_poll], calls.to_a
      end
    ensure
      acceptor.kill.join
    end
  end

  def test_a_burst_of_denials_checks_the_credential_file_once_between_polls
    endpoints = ENV.fetch("DKV_ENDPOINTS").split(",")
    @clients << kv = Dkv::Client.new(endpoints, bundle: ENV.fetch("DKV_WRITER_BUNDLE"))
    calls = []
    trace = TracePoint.new(:c_call, :call) do |call|
      next unless Thread.current.name == "dkv"

      calls << call.method_id if %i[stat poll].include?(call.method_id)
    end
    trace.enable(target_thread: nil) do
      # Calls with different timeouts go in separate messages.
      denials = Array.new(40) { |number| kv.get_async(key, timeout: 30 + number) }
      assert_equal ["denied"], denials.map { |it| it.error.code }.uniq
    end
    assert_includes calls, :stat
    refute_includes calls.each_cons(2).to_a, %i[stat stat]
  end

  # Sends a handled signal to every thread, over and over. Another process does that, because a
  # thread could only send while the others have released the interpreter lock.
  def in_a_storm_of_signals
    @signals = 0
    trap("USR1") { @signals += 1 }
    storm = fork do
      parent = Process.ppid
      while Process.ppid == parent
        Dir.each_child("/proc/#{parent}/task") do |thread|
          Linux.tgkill(parent, thread.to_i, Signal.list["USR1"])
        end
      end
    ensure
      exit!
    end
    yield
  ensure
    Process.kill(:KILL, storm)
    Process.wait(storm)
  end

  def test_requests_locks_and_watches_work_in_a_storm_of_signals
    in_a_storm_of_signals do
      10.times do
        kv = client
        watch = kv.watch(key)
        kv.lock(name, ttl: LONG_TTL) do |lock|
          written = kv.put(key, "value").mod_revision
          assert_equal written, watch.pop.mod_revision
          50.times { assert_equal written, kv.get(key).mod_revision }
          assert_predicate lock, :held?
        end
        kv.close
      end
    end
  end

  # Opening a pipe waits for its writer.
  def test_a_signal_does_not_fail_the_reading_of_credentials
    pipe = "#{ENV.fetch('DKV_BUNDLE')}.pipe"
    File.mkfifo(pipe, 0o600)
    in_a_storm_of_signals do
      writer = in_background do
        sleep 0.01 until @signals > 100
        File.write(pipe, File.read(ENV.fetch("DKV_BUNDLE")))
      rescue Errno::EINTR
        retry
      end
      assert_nil client(bundle: pipe).get(key)
    ensure
      writer.kill.join
    end
  end

  def test_closing_in_a_storm_of_signals_leaks_no_descriptor
    @kv.close
    before = Dir.children("/proc/self/fd")
    in_a_storm_of_signals do
      30.times { client.tap { |kv| kv.get(key) }.close }
    end
    assert_operator Dir.children("/proc/self/fd").size, :<=, before.size
  end
end
