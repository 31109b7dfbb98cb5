# frozen_string_literal: true

# Unit tests that need no cluster: wire format, retry outcomes and credential validation.

require "delegate"
require "json"
require "minitest/autorun"
require "minitest/mock"
require "openssl"
require "tmpdir"
require_relative "../lib/dkv"

class WireTest < Minitest::Test
  VECTORS = JSON.parse(File.read(File.expand_path("../../../docs/vectors/v3.json", __dir__)))

  # Converts a golden vector's JSON to Ruby values, turning {"hex": ...} into bytes.
  def decode_vector(value)
    case value
    when Array then value.map { |it| decode_vector(it) }
    when Hash
      value.key?("hex") ? [value["hex"]].pack("H*") : value.transform_values { |it| decode_vector(it) }
    else value
    end
  end

  def vectors(kind) = VECTORS.select { |it| it["name"].start_with?(kind) }.each

  def test_messages_are_packed_as_the_golden_vectors
    vectors("message").each do |it|
      _version, *header, operations = decode_vector(it["means"])
      packed = operations.map { |operation| Dkv::Wire.operation(*operation) }
      assert_equal it["frame"], Dkv::Wire.frame(header, packed).unpack1("H*"), it["name"]
    end
  end

  def test_replies_match_the_golden_vectors
    vectors("reply").each do |it|
      _version, *expected = decode_vector(it["means"])
      read = Dkv::Wire.replies([it["frame"]].pack("H*")).map do |reply|
        [reply.id, reply.index, reply.failures.map(&:code), reply.revision, reply.results]
      end
      expected.each { |reply| reply[2] = (reply[2] || []).map { |error| error["code"] } }
      assert_equal expected.map { |reply| reply.first(5) }, read, it["name"]
    end
  end

  def test_unsupported_argument_types_are_rejected
    [1.5, ["k"], { "k" => 1 }, "\xff", :k].each do |wrong|
      assert_raises(ArgumentError) { Dkv::Wire.operation("put", wrong) }
    end
  end

  def test_multiple_replies_are_decoded_and_unknown_fields_ignored
    error = { "op_index" => 4, "code" => "invalid", "applied" => "no", "novel" => 1 }
    frame = MessagePack.pack([3, [7, 3, [error], 9, [1, nil], 5, "novel"], [8, 0, nil, 0, []]])
    one, two, *rest = Dkv::Wire.replies(frame)
    assert_equal [7, 3, 9, [1, nil], 5], [one.id, one.index, one.revision, one.results, one.lag_ms]
    assert_equal [[4, "invalid", "no"]],
                 one.failures.map { |it| [it.op_index, it.code, it.applied] }
    assert_equal [8, [], []], [two.id, two.failures, rest]
  end

  def test_malformed_frames_are_ignored
    garbage = [[3, [7, 0, nil]], [3, ["7", 0, nil, 0, []]], [3, [7, -1, nil, 0, []]], [3, 7], {},
               [2, [7, 0, nil, 0, []]], "DKV"].map { |it| MessagePack.pack(it) }
    ["", "\xc1", "\x92\x03", *garbage].each { |it| assert_empty Dkv::Wire.replies(it.b) }
  end

  def test_prefix_end_increments_the_last_byte
    ends = { "a/" => "a0", "a\xff\xff" => "b", "\xff" => "", "" => "" }
    ends.each { |prefix, last| assert_equal last.b, Dkv::Wire.prefix_end(prefix) }
  end
end

class MessageTest < Minitest::Test
  def build_message(kind, count = 1)
    @responses = Array.new(count)
    calls = @responses.each_index.map do |index|
      Dkv::Call.of("put", [], kind, 5) { |response| @responses[index] = response }
    end
    calls.drop(1).each_with_object(Dkv::Message.new(calls[0])) { |it, message| message.add(it) }
  end

  def failure(code, applied, retry_hint, index = nil)
    Dkv::Failure.of(code, "Message.", applied: applied, retry: retry_hint, op_index: index)
  end

  # Sends a message `attempts` times and fails the last attempt. Returns whether the failure is
  # final, and the resulting `applied` value.
  def fail_last_attempt(kind, attempts, *failure)
    message = build_message(kind)
    attempts.times { |id| message.record_attempt(id, nil, 0) }
    final = message.record_failure(attempts - 1, failure(*failure), 0)
    message.give_up(message.last_failure)
    [final, @responses[0].failure.applied]
  end

  def test_outcomes_are_merged_over_attempts
    assert_equal [false, "no"], fail_last_attempt(:write, 1, "busy", "no", "later")
    assert_equal [true, "no"], fail_last_attempt(:write, 1, "denied", "no", "never")
    assert_equal [true, "unknown"], fail_last_attempt(:write, 2, "denied", "no", "never")
    assert_equal [false, "unknown"], fail_last_attempt(:write, 1, "timeout", "unknown", "same")
    assert_equal [true, "yes"], fail_last_attempt(:write, 1, "novel", "yes", "same")
    assert_equal [true, "unknown"], fail_last_attempt(:once, 1, "timeout", "unknown", "same")
    assert_equal [false, "no"], fail_last_attempt(:once, 1, "busy", "no", "later")
    assert_equal [true, "no"], fail_last_attempt(:read, 3, "compacted", "no", "never")
  end

  def test_a_late_refusal_leaves_the_newer_attempt_alone
    message = build_message(:write)
    2.times { |id| message.record_attempt(id, nil, 0) }
    refute message.record_failure(0, failure("stale_sequence", "no", "never"), 0)
    assert_equal 1, message.current_attempt
  end

  def test_per_write_results_are_final_across_attempts
    message = build_message(:write, 3)
    2.times { |id| message.record_attempt(id, nil, 0) }
    refusal = failure("quota_exceeded", "no", "later", 1)
    assert_nil message.apply_reply(Dkv::Reply.new(1, 0, [refusal], 9, [8, nil, 9]), nil)
    assert_predicate message, :settled?
    assert_equal [8, nil, 9], @responses.map(&:result)
    assert_equal [nil, refusal, nil], @responses.map(&:failure)
  end

  def test_partial_read_replies_leave_failed_reads_pending
    message = build_message(:read, 3)
    busy = failure("busy", "no", "later", 0)
    assert_nil message.apply_reply(Dkv::Reply.new(1, 2, [], 9, ["c"]), nil)
    assert_equal busy, message.apply_reply(Dkv::Reply.new(1, 0, [busy], 9, [nil, "b"]), nil)
    assert_equal [nil, "b", "c"], @responses.map { |it| it&.result }
    refute_predicate message, :settled?
  end

  def test_only_compatible_calls_are_batched
    group = ->(name, kind) { Dkv::Call.of(name, [], kind, 5).group }
    assert_equal group.call("put", :write), group.call("delete", :write)
    refute_equal group.call("put", :write), group.call("get", :read)
    refute_equal group.call("put", :once), group.call("put", :once)
    refute_equal group.call("compact", :write), group.call("compact", :write)
  end

  def test_backoff_is_exponential_with_jitter
    message = build_message(:read)
    next_delay = lambda do |retry_hint|
      message.record_attempt(1, nil, 0)
      message.record_failure(1, failure("busy", "no", retry_hint), 0)
      message.retry_at
    end
    assert_equal [0, 0, 0], Array.new(3) { next_delay.call("same") }
    [0.02, 0.04, 0.08, 0.16, 0.32, 0.5, 0.5].each do |backoff|
      assert_includes (backoff / 2)..backoff, next_delay.call("later")
    end
  end

  def test_lowest_unacked_advances_with_responses
    session = Dkv::Session.new(7, 600_000, 0)
    assert_equal [1, 3, 4], [2, 1, 1].map { |count| session.allocate(count) }
    assert_equal 1, session.lowest_unacked
    session.settle(1)
    session.settle(4)
    assert_equal 3, session.lowest_unacked
    assert_nil session.allocate(1023)
    assert_equal 5, session.allocate(1022)
    session.settle(3)
    assert_equal 5, session.lowest_unacked
  end
end

# A test CA that signs arbitrary certificates.
class Authority
  NOW = 1_800_000_000

  def initialize
    @pair = OpenSSL::PKey.generate_key("ED25519")
  end

  def block(from: NOW - 10, to: NOW + 10)
    signed("DKV AUTHORITY", "dkv authority 1\0", [1, @pair.public_to_der[-32..], from, to])
  end

  def certificate(role, curve_key, serial: 1, from: NOW - 10, to: NOW + 10)
    signed("DKV CERTIFICATE", "dkv certificate 2\0", [2, "app", curve_key, role, from, to, serial])
  end

  def self.text(label, bytes)
    "# a comment\n-----BEGIN #{label}-----\n#{[bytes].pack('m48')}-----END #{label}-----\n"
  end

  private

  def signed(label, purpose, body)
    body = MessagePack.pack(body)
    Authority.text(label, @pair.sign(nil, purpose.b + body) + body)
  end
end

class TrustTest < Minitest::Test
  NOW = Authority::NOW
  OLDER, NEWER, UNUSABLE = %w[o n p].map { |it| (it * 32).b }

  def setup
    @ca = Authority.new
    @other_ca = Authority.new
  end

  def assert_rejected(text, reason)
    error = assert_raises(Dkv::Rejected) { Dkv::Credentials.trust(text) }
    assert_equal "credentials", error.code
    assert_match reason, error.message
  end

  def test_pinned_server_keys_are_listed_newest_first
    text = @other_ca.block + @ca.block + @ca.certificate("server", OLDER, to: NOW - 1) +
           @ca.certificate("node", UNUSABLE, serial: 4) +
           @other_ca.certificate("server", NEWER, serial: 2)
    assert_equal [NEWER, OLDER], Dkv::Credentials.trust(text)[1]
  end

  def test_invalid_trust_files_are_rejected
    server = @ca.certificate("server", NEWER)
    assert_rejected(@ca.block + @other_ca.certificate("server", NEWER),
                    /not signed by the trusted CA/)
    assert_rejected(@ca.block, /server certificate is missing/)
    assert_rejected(server, /CA certificate .* is missing/)
    corrupt = @ca.block + server
    index = corrupt.index("CERTIFICATE-----\n") + 60
    corrupt[index] = corrupt[index] == "A" ? "B" : "A"
    assert_rejected(corrupt, /not signed/)
    0.step(corrupt.size - 40, 7) { |length| assert_rejected(corrupt[0, length], /trust file/i) }
  end
end

class KeyTest < Minitest::Test
  NOW = Authority::NOW
  SECRET = ("s" * 32).b
  PUBLIC = Dkv::Sodium.public_key(SECRET)

  module Secretbox
    extend FFI::Library
    ffi_lib ["libsodium.so.23", "sodium"]
    attach_function :crypto_secretbox_easy,
                    %i[buffer_out buffer_in ulong_long buffer_in buffer_in], :int
  end

  def setup
    @ca = Authority.new
    @dir = Dir.mktmpdir
    @trust = file("trust", @ca.block + @ca.certificate("server", "x" * 32))
    @app = file("app.cert", @ca.certificate("writer", PUBLIC))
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

  def encrypted_key(passphrase)
    salt = ("s" * 16).b
    nonce = ("n" * 24).b
    box = FFI::MemoryPointer.new(48)
    derived = Dkv::Sodium.derive(passphrase, salt, 1, 8 << 20)
    Secretbox.crypto_secretbox_easy(box, SECRET, 32, nonce, derived)
    key(ops: 1, memory: 8 << 20, salt: salt, bytes: nonce + box.read_bytes(48))
  end

  def read(certificate, key, passphrase = nil)
    Dkv::Credentials.files(trust: @trust, certificate: certificate, key: key,
                           passphrase: passphrase, now: NOW)
  end

  def assert_rejected(reason, ...)
    assert_match reason, assert_raises(Dkv::Rejected) { read(...) }.message
  end

  def test_matching_files_are_accepted
    files = read(@app, file("app.key", key))
    assert_equal [PUBLIC, SECRET], [files.public_key, files.secret_key]
  end

  def test_invalid_files_are_rejected
    good = file("app.key", key)
    assert_rejected(/chmod 600/, @app, file("open.key", key, 0o644))
    assert_rejected(/other\.key: private key does not match .*app\.cert/,
                    @app, file("other.key", key(bytes: ("o" * 32).b)))
    assert_rejected(/has role node/, file("n1.cert", @ca.certificate("node", PUBLIC)), good)
    assert_rejected(/old\.cert: certificate expired on 2027-01-15/,
                    file("old.cert", @ca.certificate("writer", PUBLIC, to: NOW - 1)), good)
    assert_rejected(/cannot read/, @app, "/nowhere")
    assert_rejected(/DKV SECRET KEY block/,
                    @app, file("cert.key", @ca.certificate("writer", PUBLIC)))
  end

  def test_encrypted_key_needs_its_passphrase
    path = file("locked.key", encrypted_key("open sesame"))
    assert_equal SECRET, read(@app, path, "open sesame").secret_key
    assert_rejected(/locked\.key: .*wrong passphrase/, @app, path, "open")
    assert_rejected(/no passphrase was provided/, @app, path)
  end

  # The whole certificate file is sent to the node, which would leak the key.
  def test_a_certificate_file_with_the_key_in_it_is_refused
    both = file("both.cert", File.read(@app) + key, 0o600)
    assert_rejected(/exactly one DKV CERTIFICATE block/, both, file("app.key", key, 0o600))
  end

  def bundle(*parts, mode: 0o600)
    Dkv::Credentials.bundle(file("app.dkvkey", parts.join, mode), passphrase: "sesame", now: NOW)
  end

  def assert_bundle_rejected(reason, *parts, **options)
    error = assert_raises(Dkv::Rejected) { bundle(*parts, **options) }
    assert_match(/\Acredentials: .*app\.dkvkey.*#{reason}/, error.message)
  end

  def test_bundle_contains_credentials_and_optional_endpoints
    certificate, trust = [@app, @trust].map { |it| File.read(it) }
    read = bundle("# endpoints: no:1\nendpoints: a:1, [::1]:2\r\n", certificate, key, trust)
    assert_equal [SECRET, ["x" * 32]], [read.secret_key, read.server_keys]
    assert_equal ["a:1", "[::1]:2"], read.endpoints
    assert_equal certificate.delete_prefix("# a comment\n"), read.certificate
    assert_empty bundle(certificate, key, trust).endpoints
    assert_equal SECRET, bundle(certificate, encrypted_key("sesame"), trust).secret_key
  end

  def bundle_text = "endpoints: a:1\n#{File.read(@app)}#{key}#{File.read(@trust)}"

  def test_a_bundle_may_have_a_byte_order_mark_crlf_or_indentation
    texts = ["\uFEFF#{bundle_text}", bundle_text.gsub("\n", "\r\n"), bundle_text.gsub(/^/, " \t")]
    texts.each do |text|
      [bundle(text), Dkv::Credentials.bundle(text, now: NOW)].each do |read|
        assert_equal [["a:1"], SECRET], [read.endpoints, read.secret_key]
      end
    end
  end

  def test_another_encoding_is_named_as_the_cause
    ["\uFEFF#{bundle_text}".encode("UTF-16LE").b, bundle_text.encode("UTF-16BE")].each do |text|
      assert_bundle_rejected("is not UTF-8 text.*UTF-16", text)
      error = assert_raises(Dkv::Rejected) { Dkv::CredentialSource.bundle(text, nil) }
      assert_includes error.message, "the bundle text is not UTF-8 text"
    end
    assert_rejected(/wide\.key is not UTF-8/, @app, file("wide.key", key.encode("UTF-16LE")))
  end

  def test_an_endless_file_is_refused
    assert_rejected(%r{/dev/zero is too large \(over 4096 bytes}, "/dev/zero", file("app.key", key))
  end

  def test_the_advised_command_works_for_any_path
    path = file("Ada's $app.key", key, 0o644)
    advice = assert_raises(Dkv::Rejected) { read(@app, path) }.message[/`(.*)`/, 1]
    assert system(advice)
    assert_equal SECRET, read(@app, path).secret_key
  end

  def test_neither_inspect_nor_the_cause_of_an_error_shows_the_key
    refute_includes read(@app, file("app.key", key)).inspect, SECRET.inspect
    error = assert_raises(Dkv::Rejected) { read(@app, key) }
    refute_includes error.full_message, "SECRET KEY"
  end

  def test_invalid_bundles_are_rejected
    certificate, trust = [@app, @trust].map { |it| File.read(it) }
    bundle_text = certificate + key + trust
    assert_bundle_rejected("chmod 600", bundle_text, mode: 0o644)
    if Process.euid.zero?
      bundle(bundle_text, mode: 0o640)
    else
      assert_bundle_rejected("chmod", bundle_text, mode: 0o640)
    end
    assert_bundle_rejected("multiple `endpoints:` lines", "endpoints: a:1\n" * 2, bundle_text)
    assert_bundle_rejected("DKV SECRET KEY block is missing", certificate, trust)
    assert_bundle_rejected("does not match", certificate, key(bytes: ("o" * 32).b), trust)
    assert_bundle_rejected("not signed by the trusted CA",
                           Authority.new.certificate("writer", PUBLIC), key, trust)
    assert_bundle_rejected("expired", @ca.certificate("writer", PUBLIC, to: NOW - 1), key, trust)
    0.step(bundle_text.size - 2, 7) { |length| assert_bundle_rejected("", bundle_text[0, length]) }
  end
end

class ConnectionTest < Minitest::Test
  Handle = Struct.new(:name, :calls) do
    def stop_monitoring = calls << "monitor ended"
    def close = calls << "#{name} closed"
  end

  def test_only_true_turns_encryption_off
    error = assert_raises(Dkv::Rejected) { Dkv::Client.new("127.0.0.1:1", insecure: "0") }
    assert_includes error.message, "`insecure` must be true or false"
  end

  def test_timeouts_name_the_duration_and_the_endpoint
    Dkv::Client.open("127.0.0.1:1", insecure: true, timeout: 0.25) do |kv|
      error = assert_raises(Dkv::Unavailable) { kv.get("k") }
      assert_includes error.message, "request timed out after 0.25s: 127.0.0.1:1: cannot connect"
    end
  end

  # libzmq's I/O thread blocks forever if it sends an event to a closed monitor, which stalls every
  # connection. The race is too rare to provoke, so this test checks the order of the calls.
  def test_monitoring_stops_before_the_sockets_close
    order = []
    poller = Struct.new(:any) { def delete(_socket) = nil }.new
    connection = Dkv::Connection.new(nil, poller, "127.0.0.1:1", nil)
    %w[monitor socket].each do |name|
      connection.instance_variable_set("@#{name}", Handle.new(name, order))
    end
    connection.close
    assert_equal ["monitor ended", "monitor closed", "socket closed"], order
  end
end

class ArgumentTest < Minitest::Test
  # For each name of an argument, the calls that pass `bad` as it.
  CLIENT_CALLS = {
    "key" => [proc { |bad| put(bad, "v") }, proc { |bad| get(bad) }, proc { |bad| delete(bad) },
              proc { |bad| watch(bad) }],
    "value" => [proc { |bad| put("k", bad) }, proc { |bad| lock("l", value: bad) { nil } },
                proc { |bad| acquire("l", value: bad) },
                proc { |bad| try_acquire("l", value: bad) }],
    "prefix" => [proc { |bad| list(prefix: bad) }, proc { |bad| list(prefix: bad, end: "z") },
                 proc { |bad| watch(prefix: bad) }, proc { |bad| Dkv.prefix(bad) }],
    "start" => [proc { |bad| list(start: bad) }],
    "end" => [proc { |bad| list(end: bad) }],
    "lock name" => [proc { |bad| lock(bad) { nil } }, proc { |bad| acquire(bad) },
                    proc { |bad| try_acquire(bad) }, proc { |bad| holder(bad) }]
  }.freeze
  TRANSACTION_CALLS = {
    "key" => [proc { |bad| if_value(bad, "=", "v") }, proc { |bad| if_exists(bad) },
              proc { |bad| self.then.put(bad, "v") }, proc { |bad| self.then.get(bad) },
              proc { |bad| self.then.delete(bad) }, proc { |bad| self.then.add(bad) }],
    "value" => [proc { |bad| if_value("k", "=", bad) }, proc { |bad| self.then.put("k", bad) }],
    "the end of a key range" => [proc { |bad| self.then.delete(..bad) }]
  }.freeze

  def assert_type_errors(receiver, calls_by_name)
    [1234, :secret, ["secret"], Struct.new(:a, :b).new(1, 2)].each do |bad|
      calls_by_name.each do |name, calls|
        calls.each do |call|
          error = assert_raises(TypeError) { receiver.instance_exec(bad, &call) }
          assert_equal "#{name} must be a String, not #{bad.class}", error.message
          assert_nil error.cause
        end
      end
    end
  end

  def test_a_wrong_type_is_named_without_its_content
    Dkv::Client.open("127.0.0.1:1", insecure: true) { |kv| assert_type_errors(kv, CLIENT_CALLS) }
    Dkv::Transaction.new do |t|
      assert_type_errors(t, TRANSACTION_CALLS)
      assert_raises(TypeError) { t.then.delete(1...5) }
      error = assert_raises(TypeError) { t.then.delete(5..) }
      assert_equal "the start of a key range must be a String, not Integer", error.message
      error = assert_raises(TypeError) { t.then.list("secret") }
      assert_equal "keys must be a Range, not String", error.message
    end
  end

  def test_expected_nil_is_refused
    Dkv::Client.open("127.0.0.1:1", insecure: true) do |kv|
      [-> { kv.put_async("k", "v", expected: nil) }, -> { kv.delete_async("k", expected: nil) }]
        .each { |call| assert_includes assert_raises(TypeError, &call).message, "pass 0" }
    end
  end

  def deletion(keys, **options)
    Dkv::Transaction.new { |t| t.then.delete(keys, **options) }.then.operations.first
  end

  def test_deleting_an_open_range_needs_consent
    ["a"..nil, nil..."b", nil..nil, Dkv.prefix("")].each do |keys|
      assert_includes assert_raises(ArgumentError) { deletion(keys) }.message, "unbounded: true"
    end
    assert_equal ["delete_range", "a", ""], deletion("a"..nil, unbounded: true)
    assert_equal ["delete_range", "\xff".b, ""], deletion(Dkv.prefix("\xff"))
  end

  def test_a_call_of_delete_range_needs_its_end
    Dkv::Client.open("127.0.0.1:1", insecure: true, timeout: 0.01) do |kv|
      { [] => "bad_request", [nil, 5] => "bad_request", ["".b] => "timeout" }.each do |rest, code|
        error = assert_raises(Dkv::Rejected) { kv.call("delete_range", "a".b, *rest) }
        assert_equal code, error.code
      end
    end
  end

  def nest(transaction, levels)
    transaction.then.transaction { |inner| nest(inner, levels - 1) } if levels > 1
  end

  def test_a_transaction_that_is_nested_too_deeply_is_refused
    Dkv::Transaction.new { |t| nest(t, 16) }
    [17, 100_000].each do |levels|
      error = assert_raises(Dkv::Rejected) { Dkv::Transaction.new { |t| nest(t, levels) } }
      assert_equal "txn_too_large", error.code
    end
  end

  def test_wrapped_strings_and_ranges_of_symbols_are_accepted
    plain = Dkv::Transaction.new { |t| t.then.put("k", "v").delete("a"..."b") }
    other = Dkv::Transaction.new { |t| t.then.put("k", SimpleDelegator.new("v")).delete(:a...:b) }
    assert_equal plain.body, other.body
  end
end

class NodesTest < Minitest::Test
  Node = Struct.new(:name, :avoid_until, :ready?) do
    def liveness = @liveness ||= Dkv::Liveness.unknown
  end

  def test_unresponsive_nodes_are_chosen_last
    one, two, three, disconnected = nodes = [Node.new("n1", 0, true), Node.new("n2", 0, true),
                                     Node.new("n3", 9, true), Node.new("n4", 0, false)]
    cluster = Dkv::Nodes.allocate
    cluster.instance_variable_set(:@all, nodes)
    cluster.update_leader(one, Dkv::Failure.of("not_leader", "", leader: "n2"), 5)
    assert_equal [two], Array.new(20) { cluster.choose(true, nil, 5) }.uniq
    assert_equal [one], Array.new(20) { cluster.choose(false, one, 5) }.uniq
    [nil, three, disconnected].each do |preferred|
      chosen = Array.new(50) { cluster.choose(false, preferred, 5) }
      assert_equal [one, two], chosen.uniq.sort_by(&:name)
    end
    one.avoid_until = 10
    two.avoid_until = 10
    assert_equal three, cluster.choose(true, nil, 5)
  end
end

class ResolverTest < Minitest::Test
  def resolve(address)
    resolver = Dkv::Resolver.new(address)
    Thread.pass while resolver.resolving?
    resolver
  end

  def test_ip_address_needs_no_lookup
    ["10.0.0.1:3000", "[::1]:3000"].each do |address|
      resolver = Dkv::Resolver.new(address)
      assert_equal [true, address], [resolver.ip_literal?, resolver.resolved_address]
    end
  end

  def test_host_name_resolves_to_an_ip_address
    resolver = resolve("localhost:3000")
    refute_predicate resolver, :ip_literal?
    assert_includes ["127.0.0.1:3000", "[::1]:3000"], resolver.resolved_address
  end

  def test_malformed_addresses_do_not_resolve
    ["", "$HOST:3000", "host"].each { |address| assert_nil resolve(address).resolved_address }
  end
end

class ZeroMQTest < Minitest::Test
  ZeroMQ = Dkv.const_get(:ZeroMQ)

  # Ruby's exit can make the I/O thread repeat a cleanup, and libzmq frees a closed socket.
  def test_a_socket_is_closed_only_once
    context = ZeroMQ::Context.new
    socket = context.socket(ZMQ::DEALER)
    socket.close
    ZeroMQ.stub(:zmq_close, ->(_pointer) { flunk "closed twice" }) { socket.close }
    assert_nil socket.socket
  ensure
    context.close
  end
end

class RetryLogTest < Minitest::Test
  def test_a_cause_is_logged_once_it_persists_and_then_once_a_minute
    log = Dkv.const_get(:RetryLog).new("work")
    fail_at = ->(now) { log.record_failure(Dkv::Error.of(Dkv::Failure.of("busy", now.to_s)), now) }
    assert_output("", <<~LOG) do
      dkv: cannot work, retrying: busy: 12
      dkv: cannot work, retrying: busy: 72
      dkv: able to work again
    LOG
      [[0, 1], [10, 11, 12, 71, 72], [200]].each do |outage|
        outage.each(&fail_at)
        log.record_success
      end
    end
  end
end
