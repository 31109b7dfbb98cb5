# frozen_string_literal: true

# What needs no cluster: bytes on the wire, outcomes over attempts, and files that must be refused.

require "json"
require "minitest/autorun"
require "minitest/mock"
require "openssl"
require "tmpdir"
require_relative "../lib/dkv"

class WireTest < Minitest::Test
  VECTORS = JSON.parse(File.read(File.expand_path("../../../docs/vectors/v2.json", __dir__)))

  # The values of a golden vector.
  def plain(value)
    case value
    when Array then value.map { |it| plain(it) }
    when Hash
      value.key?("hex") ? [value["hex"]].pack("H*") : value.transform_values { |it| plain(it) }
    else value
    end
  end

  def vectors(kind) = VECTORS.select { |it| it["name"].start_with?(kind) }.each

  def test_messages_are_packed_as_the_golden_vectors
    vectors("message").each do |it|
      _version, *header, operations = plain(it["means"])
      packed = operations.map { |operation| Dkv::Wire.operation(*operation) }
      assert_equal it["frame"], Dkv::Wire.frame(header, packed).unpack1("H*"), it["name"]
    end
  end

  def test_replies_are_read_as_the_golden_vectors_mean_them
    vectors("reply").each do |it|
      _version, *means = plain(it["means"])
      read = Dkv::Wire.replies([it["frame"]].pack("H*")).map do |reply|
        [reply.id, reply.place, reply.failures.map(&:code), reply.revision, reply.results]
      end
      means.each { |reply| reply[2] = (reply[2] || []).map { |error| error["code"] } }
      assert_equal means.map { |reply| reply.first(5) }, read, it["name"]
    end
  end

  def test_an_argument_that_would_spoil_its_message_is_refused
    [1.5, ["k"], { "k" => 1 }, "\xff", :k].each do |wrong|
      assert_raises(ArgumentError) { Dkv::Wire.operation("put", wrong) }
    end
  end

  def test_a_frame_has_several_replies_and_what_is_unknown_is_ignored
    error = { "place" => 4, "code" => "invalid", "applied" => "no", "novel" => 1 }
    frame = MessagePack.pack([2, [7, 3, [error], 9, [1, nil], 5, "novel"], [8, 0, nil, 0, []]])
    one, two, *rest = Dkv::Wire.replies(frame)
    assert_equal [7, 3, 9, [1, nil], 5], [one.id, one.place, one.revision, one.results, one.lag_ms]
    assert_equal [[4, "invalid", "no"]], one.failures.map { |it| [it.place, it.code, it.applied] }
    assert_equal [8, [], []], [two.id, two.failures, rest]
  end

  def test_garbage_is_no_reply
    garbage = [[2, [7, 0, nil]], [2, ["7", 0, nil, 0, []]], [2, [7, -1, nil, 0, []]], [2, 7], {},
               [3, [7, 0, nil, 0, []]], "DKV"].map { |it| MessagePack.pack(it) }
    ["", "\xc1", "\x92\x02", *garbage].each { |it| assert_empty Dkv::Wire.replies(it.b) }
  end

  def test_a_prefix_ends_where_its_last_byte_grows
    ends = { "a/" => "a0", "a\xff\xff" => "b", "\xff" => "", "" => "" }
    ends.each { |prefix, last| assert_equal last.b, Dkv::Wire.after(prefix) }
  end
end

class MessageTest < Minitest::Test
  def gathered(kind, count = 1)
    @answers = Array.new(count)
    calls = @answers.each_index.map do |at|
      Dkv::Call.of("put", [], kind, 5) { |answer| @answers[at] = answer }
    end
    calls.drop(1).each_with_object(Dkv::Message.new(calls[0])) { |it, message| message.add(it) }
  end

  def failure(code, applied, again, place = nil)
    Dkv::Failure.of(code, "Words.", applied: applied, retry: again, place: place)
  end

  # Sends a message so many times, of which the last attempt is refused. Returns whether that is its
  # end, and what it would come to.
  def refused(kind, attempts, *failure)
    message = gathered(kind)
    attempts.times { |id| message.sent_as(id, nil, 0) }
    over = message.failed(attempts - 1, failure(*failure), 0)
    message.give_up(message.last)
    [over, @answers[0].failure.applied]
  end

  def test_outcomes_are_merged_over_attempts
    assert_equal [false, "no"], refused(:write, 1, "busy", "no", "later")
    assert_equal [true, "no"], refused(:write, 1, "denied", "no", "never")
    assert_equal [true, "unknown"], refused(:write, 2, "denied", "no", "never")
    assert_equal [false, "unknown"], refused(:write, 1, "timeout", "unknown", "same")
    assert_equal [true, "yes"], refused(:write, 1, "novel", "yes", "same")
    assert_equal [true, "unknown"], refused(:once, 1, "timeout", "unknown", "same")
    assert_equal [false, "no"], refused(:once, 1, "busy", "no", "later")
    assert_equal [true, "no"], refused(:read, 3, "compacted", "no", "never")
  end

  def test_a_late_refusal_leaves_the_newer_attempt_alone
    message = gathered(:write)
    2.times { |id| message.sent_as(id, nil, 0) }
    refute message.failed(0, failure("stale", "no", "never"), 0)
    assert_equal 1, message.live
  end

  def test_each_write_has_its_own_result_whatever_became_of_other_attempts
    message = gathered(:write, 3)
    2.times { |id| message.sent_as(id, nil, 0) }
    refusal = failure("quota", "no", "later", 1)
    assert_nil message.take(Dkv::Reply.new(1, 0, [refusal], 9, [8, nil, 9]), nil)
    assert_predicate message, :settled?
    assert_equal [8, nil, 9], @answers.map(&:result)
    assert_equal [nil, refusal, nil], @answers.map(&:failure)
  end

  def test_reads_are_answered_in_pieces_and_asked_again_where_one_failed
    message = gathered(:read, 3)
    busy = failure("busy", "no", "later", 0)
    assert_nil message.take(Dkv::Reply.new(1, 2, [], 9, ["c"]), nil)
    assert_equal busy, message.take(Dkv::Reply.new(1, 0, [busy], 9, [nil, "b"]), nil)
    assert_equal [nil, "b", "c"], @answers.map { |it| it&.result }
    refute_predicate message, :settled?
  end

  def test_only_calls_that_may_be_repeated_together_share_a_message
    group = ->(name, kind) { Dkv::Call.of(name, [], kind, 5).group }
    assert_equal group.call("put", :write), group.call("delete", :write)
    refute_equal group.call("put", :write), group.call("get", :read)
    refute_equal group.call("put", :once), group.call("put", :once)
    refute_equal group.call("compact", :write), group.call("compact", :write)
  end

  def test_pauses_grow_and_are_drawn
    message = gathered(:read)
    pause = lambda do |again|
      message.sent_as(1, nil, 0)
      message.failed(1, failure("busy", "no", again), 0)
      message.again
    end
    assert_equal [0, 0, 0], Array.new(3) { pause.call("same") }
    [0.02, 0.04, 0.08, 0.16, 0.32, 0.5, 0.5].each do |whole|
      assert_includes (whole / 2)..whole, pause.call("later")
    end
  end

  def test_lowest_follows_the_answers
    session = Dkv::Session.new(7, 600_000, 0)
    assert_equal [1, 3, 4], [2, 1, 1].map { |count| session.number(count) }
    assert_equal 1, session.lowest
    session.settle(1)
    session.settle(4)
    assert_equal 3, session.lowest
    assert_nil session.number(1023)
    assert_equal 5, session.number(1022)
    session.settle(3)
    assert_equal 5, session.lowest
  end
end

# An authority made for the test, which can sign what it likes.
class Authority
  NOW = 1_800_000_000

  def initialize
    @pair = OpenSSL::PKey.generate_key("ED25519")
  end

  def block(from: NOW - 10, to: NOW + 10)
    signed("DKV AUTHORITY", "dkv authority 1\0", [1, @pair.public_to_der[-32..], from, to])
  end

  def certificate(role, curve_key, serial: 1, from: NOW - 10, to: NOW + 10)
    signed("DKV CERTIFICATE", "dkv certificate 1\0", [1, "app", curve_key, role, from, to, serial])
  end

  def self.text(label, bytes)
    "# for people\n-----BEGIN #{label}-----\n#{[bytes].pack('m48')}-----END #{label}-----\n"
  end

  private

  def signed(label, purpose, body)
    body = MessagePack.pack(body)
    Authority.text(label, @pair.sign(nil, purpose.b + body) + body)
  end
end

class TrustTest < Minitest::Test
  NOW = Authority::NOW
  OLDER, NEWER, PAST = %w[o n p].map { |it| (it * 32).b }

  def setup
    @ours = Authority.new
    @theirs = Authority.new
  end

  def refused(text, why)
    error = assert_raises(Dkv::Rejected) { Dkv::Credentials.trust(text, NOW) }
    assert_equal "credentials", error.code
    assert_match why, error.message
  end

  def test_servers_that_are_valid_now_count_newest_first
    text = @ours.block + @ours.certificate("server", OLDER) +
           @ours.certificate("node", PAST, serial: 4) +
           @ours.certificate("server", PAST, serial: 3, to: NOW - 1) +
           @ours.certificate("server", NEWER, serial: 2)
    assert_equal [NEWER, OLDER], Dkv::Credentials.trust(text, NOW)[1]
  end

  def test_what_is_not_signed_or_not_valid_is_refused
    server = @ours.certificate("server", NEWER)
    refused(@ours.block + @theirs.certificate("server", NEWER), /another authority's/)
    refused(@ours.block + @ours.certificate("server", PAST, to: NOW - 1), /no server certificate/)
    refused(@ours.block(to: NOW - 1) + server, /authority is not valid now/)
    refused(@ours.block + @theirs.block + server, /exactly one/)
    refused(server, /exactly one/)
    damaged = @ours.block + server
    at = damaged.index("CERTIFICATE-----\n") + 60
    damaged[at] = damaged[at] == "A" ? "B" : "A"
    refused(damaged, /signature/)
    0.step(damaged.size - 40, 7) { |length| refused(damaged[0, length], /trust file/i) }
  end
end

class KeyTest < Minitest::Test
  NOW = Authority::NOW
  SECRET = ("s" * 32).b
  PUBLIC = Dkv::Sodium.public_key(SECRET)

  module Seal
    extend FFI::Library
    ffi_lib ["libsodium.so.23", "sodium"]
    attach_function :crypto_secretbox_easy,
                    %i[buffer_out buffer_in ulong_long buffer_in buffer_in], :int
  end

  def setup
    @ours = Authority.new
    @dir = Dir.mktmpdir
    @trust = file("trust", @ours.block + @ours.certificate("server", "x" * 32))
    @app = file("app.cert", @ours.certificate("writer", PUBLIC))
  end

  def teardown = FileUtils.rm_rf(@dir)

  def file(name, text, mode = 0o600)
    File.join(@dir, name).tap do |path|
      File.binwrite(path, text)
      File.chmod(mode, path)
    end
  end

  def key(ops: 0, memory: 0, salt: "".b, bytes: SECRET)
    Authority.text("DKV SECRET KEY", MessagePack.pack([1, "curve", ops, memory, salt, bytes]))
  end

  def locked(passphrase)
    salt = ("s" * 16).b
    nonce = ("n" * 24).b
    box = FFI::MemoryPointer.new(48)
    derived = Dkv::Sodium.derive(passphrase, salt, 1, 8 << 20)
    Seal.crypto_secretbox_easy(box, SECRET, 32, nonce, derived)
    key(ops: 1, memory: 8 << 20, salt: salt, bytes: nonce + box.read_bytes(48))
  end

  def read(certificate, key, passphrase = nil)
    Dkv::Credentials.files(trust: @trust, certificate: certificate, key: key,
                           passphrase: passphrase, now: NOW)
  end

  def refused(why, ...)
    assert_match why, assert_raises(Dkv::Rejected) { read(...) }.message
  end

  def test_three_files_that_fit
    files = read(@app, file("app.key", key))
    assert_equal [PUBLIC, SECRET], [files.public_key, files.secret_key]
  end

  def test_files_that_do_not_fit_are_refused
    good = file("app.key", key)
    refused(/chmod 600/, @app, file("open.key", key, 0o644))
    refused(/not the key of/, @app, file("other.key", key(bytes: ("o" * 32).b)))
    refused(/is of a node/, file("n1.cert", @ours.certificate("node", PUBLIC)), good)
    refused(/expired/, file("old.cert", @ours.certificate("writer", PUBLIC, to: NOW - 1)), good)
    refused(/Cannot read/, @app, "/nowhere")
    refused(/block DKV SECRET KEY/, @app, file("cert.key", @ours.certificate("writer", PUBLIC)))
  end

  def test_a_locked_key_needs_its_passphrase
    path = file("locked.key", locked("open sesame"))
    assert_equal SECRET, read(@app, path, "open sesame").secret_key
    refused(/does not open/, @app, path, "open")
    refused(/Give its passphrase/, @app, path)
  end

  # The text of the certificate's file goes to the node.
  def test_a_certificate_file_with_the_key_in_it_is_refused
    both = file("both.cert", File.read(@app) + key, 0o600)
    refused(/exactly one block DKV CERTIFICATE/, both, file("app.key", key, 0o600))
  end

  def bundle(*parts, mode: 0o600)
    Dkv::Credentials.bundle(file("app.dkvkey", parts.join, mode), passphrase: "sesame", now: NOW)
  end

  def bundle_refused(why, *parts, **options)
    error = assert_raises(Dkv::Rejected) { bundle(*parts, **options) }
    assert_match(/\Acredentials: .*app\.dkvkey.*#{why}/, error.message)
  end

  def test_a_bundle_has_the_three_files_and_perhaps_endpoints
    own, trust = [@app, @trust].map { |it| File.read(it) }
    read = bundle("# endpoints: no:1\nendpoints: a:1, [::1]:2\r\n", own, key, trust)
    assert_equal [SECRET, ["x" * 32]], [read.secret_key, read.server_keys]
    assert_equal ["a:1", "[::1]:2"], read.endpoints
    assert_equal own.delete_prefix("# for people\n"), read.certificate
    assert_empty bundle(own, key, trust).endpoints
    assert_equal SECRET, bundle(own, locked("sesame"), trust).secret_key
  end

  def test_neither_inspect_nor_the_cause_of_an_error_shows_the_key
    refute_includes read(@app, file("app.key", key)).inspect, SECRET.inspect
    error = assert_raises(Dkv::Rejected) { read(@app, key) }
    refute_includes error.full_message, "SECRET KEY"
  end

  def test_a_bundle_is_checked_like_three_files
    own, trust = [@app, @trust].map { |it| File.read(it) }
    whole = own + key + trust
    bundle_refused("chmod 600", whole, mode: 0o644)
    Process.euid.zero? ? bundle(whole, mode: 0o640) : bundle_refused("chmod", whole, mode: 0o640)
    bundle_refused("more than one line", "endpoints: a:1\n" * 2, whole)
    bundle_refused("DKV SECRET KEY is missing", own, trust)
    bundle_refused("not the key of", own, key(bytes: ("o" * 32).b), trust)
    bundle_refused("another authority's", Authority.new.certificate("writer", PUBLIC), key, trust)
    bundle_refused("expired", @ours.certificate("writer", PUBLIC, to: NOW - 1), key, trust)
    0.step(whole.size - 2, 7) { |length| bundle_refused("", whole[0, length]) }
  end
end

class ConnectionTest < Minitest::Test
  Handle = Struct.new(:socket, :closed) do
    def close = closed.call
  end

  # libzmq's thread waits for ever to tell an event to a monitor that is gone: every connection of
  # the context stands still, one time in some thousand failed handshakes.
  def test_the_monitor_ends_before_its_socket_does
    order = []
    poller = Struct.new(:any) { def delete(_socket) = nil }.new
    connection = Dkv::Connection.new(nil, poller, "127.0.0.1:1", nil)
    %w[monitor socket].each do |name|
      handle = Handle.new(nil, -> { order << "#{name} closed" })
      connection.instance_variable_set("@#{name}", handle)
    end
    LibZMQ.stub(:zmq_socket_monitor, ->(*) { order << "monitor ended" }) { connection.close }
    assert_equal ["monitor ended", "monitor closed", "socket closed"], order
  end
end

class NodesTest < Minitest::Test
  Node = Struct.new(:name, :avoid_until, :ready?)

  def test_silent_nodes_are_asked_last_also_the_preferred_one_and_the_leader
    one, two, three, away = nodes = [Node.new("n1", 0, true), Node.new("n2", 0, true),
                                     Node.new("n3", 9, true), Node.new("n4", 0, false)]
    cluster = Dkv::Nodes.allocate
    cluster.instance_variable_set(:@all, nodes)
    cluster.hint(Dkv::Failure.of("not_leader", "", leader: "n2"))
    assert_equal [two], Array.new(20) { cluster.choose(true, nil, 5) }.uniq
    assert_equal [one], Array.new(20) { cluster.choose(false, one, 5) }.uniq
    [nil, three, away].each do |preferred|
      asked = Array.new(50) { cluster.choose(false, preferred, 5) }
      assert_equal [one, two], asked.uniq.sort_by(&:name)
    end
    one.avoid_until = two.avoid_until = 10
    assert_equal three, cluster.choose(true, nil, 5)
  end
end

class RouteTest < Minitest::Test
  def settled(address)
    route = Dkv::Route.new(address)
    Thread.pass while route.sought?
    route
  end

  def test_a_number_is_not_looked_up
    ["10.0.0.1:3000", "[::1]:3000"].each do |address|
      route = Dkv::Route.new(address)
      assert_equal [true, address], [route.fixed?, route.number]
    end
  end

  def test_a_name_leads_to_a_number
    route = settled("localhost:3000")
    refute_predicate route, :fixed?
    assert_includes ["127.0.0.1:3000", "[::1]:3000"], route.number
  end

  def test_what_is_no_address_leads_nowhere
    ["", "$HOST:3000", "host"].each { |address| assert_nil settled(address).number }
  end
end
