// Unit tests that need no cluster: wire format, retry outcomes and credential validation.

#include <sodium.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <sstream>
#include <thread>

#include "check.hpp"
#include "credentials.hpp"
#include "message.hpp"
#include "poller.hpp"
#include "resolver.hpp"
#include "retry_log.hpp"

using namespace std::string_literals;
using namespace std::string_view_literals;

namespace {

using dkv::Text;

constexpr std::int64_t now = 1'800'000'000;

std::string from_hex(std::string_view hex) {
  std::string bytes;
  for (std::size_t i = 0; i < hex.size();) {
    if (hex[i] == ' ') {
      ++i;
      continue;
    }
    bytes += static_cast<char>(std::stoi(std::string(hex.substr(i, 2)), nullptr, 16));
    i += 2;
  }
  return bytes;
}

// The golden vector `message: writes of a session`.
void requests_match_the_golden_vector() {
  const auto operations = dkv::pack({Text{"put"}, "a", "1"}) +
                          dkv::pack({Text{"put"}, "b", "2", 0}) + dkv::pack({Text{"delete"}, "c"});
  const dkv::Header header{
      .id = INT64_MAX, .session = 7, .first_sequence = 12, .lowest_unacked = 9, .ttl_ms = 2500};
  check(dkv::pack_message(header, 3, operations) ==
            from_hex("9703cf7fffffffffffffff070c09cd09c49393a3707574c40161c4013194a3707574c40162"
                     "c401320092a664656c657465c40163"),
        "three writes of a session");
  check(dkv::pack({nullptr, true, 300}) == from_hex("93c0c3cd012c"),
        "a default, a bool and an int");
}

void malformed_replies_are_skipped() {
  // A reply in an unknown format, then a put result at index 3 with an unknown extra field.
  const auto replies = dkv::read_replies(from_hex("9303 91c0 970103c0cd012c910709c3"));
  check(replies.size() == 1 && replies[0].id == 1 && replies[0].index == 3,
        "only the valid reply is decoded");
  const auto& response = replies[0].responses.at(0);
  check(response.store_revision == 300 && response.lag_ms == 9 && response.result.as<int>() == 7,
        "the response has its revision, lag and result");
  // [3, [1, 0, [{code: "busy", retry: "later", op_index: 1}], 0, [nil, nil]]]
  const auto rejected = dkv::read_replies(
      from_hex("92039501009183a4636f6465a462757379a57265747279a56c61746572"
               "a86f705f696e646578010092c0c0"));
  check(rejected.at(0).errors.at(0).index == 1U && rejected[0].errors[0].failure.code == "busy" &&
            rejected[0].errors[0].failure.applied == "unknown",
        "a missing `applied` means unknown");
  for (const auto* garbage : {"", "c1ff", "c3", "90", "9202950100c0009107", "9203940100c000"})
    check(dkv::read_replies(from_hex(garbage)).empty(), "no reply: "s + garbage);
}

void extra_result_fields_are_ignored() {
  const auto result = [](const char* hex) {
    const auto bytes = from_hex(hex);
    return msgpack::unpack(bytes.data(), bytes.size());
  };
  const auto array = result("93 01 a161 c3");
  const auto map = result("82 a16b c0 a16c 02");
  check(dkv::elements<int, std::string>(*array) == std::tuple(1, "a"s), "the first two of three");
  check(dkv::field<int>(*map, "l") == 2 && !dkv::field<int>(*map, "k") &&
            !dkv::field<int>(*array, "l"),
        "field() is empty for nil values and non-maps");
}

dkv::Failure failure(const char* code, const char* applied, const char* retry) {
  return {code, applied, retry, "", "Message.", std::nullopt};
}

dkv::Message message(dkv::Kind kind, const char* name = "put", dkv::TimePoint deadline = {}) {
  return {name, {"key"}, kind, deadline, [](const auto&) {}};
}

void outcomes_are_merged_over_attempts() {
  using RetryDecision = dkv::Message::RetryDecision;
  using Kind = dkv::Kind;
  // Sends a message `attempts` times, fails the last attempt, and checks the decision and outcome.
  const auto expect = [](Kind kind, int attempts, const dkv::Failure& error, RetryDecision decision,
                         const char* applied, const char* description) {
    auto request = message(kind);
    for (int id = 1; id <= attempts; ++id)
      request.record_attempt(static_cast<std::uint64_t>(id), {});
    check(request.record_failure(static_cast<std::uint64_t>(attempts), error) == decision &&
              request.final_failure().applied == applied,
          description);
  };
  const auto busy = failure("busy", "no", "later");
  const auto large = failure("too_large", "no", "never");
  const auto unknown = failure("timeout", "unknown", "same");
  expect(Kind::session_write, 1, busy, RetryDecision::retry, "no", "a transient error is retried");
  expect(Kind::session_write, 1, large, RetryDecision::fail, "no",
         "a permanent error is not retried");
  expect(Kind::session_write, 2, large, RetryDecision::fail, "unknown",
         "an attempt without a reply makes the outcome unknown");
  expect(Kind::session_write, 1, unknown, RetryDecision::retry, "unknown",
         "an uncertain session write is retried");
  expect(Kind::session_write, 1, failure("novel", "yes", "never"), RetryDecision::fail, "yes",
         "an applied write is not retried");
  expect(Kind::sessionless_write, 1, busy, RetryDecision::retry, "no",
         "an unapplied sessionless write is retried");
  expect(Kind::sessionless_write, 1, unknown, RetryDecision::fail, "unknown",
         "an uncertain sessionless write is not retried");
  expect(Kind::read, 3, large, RetryDecision::fail, "no", "a read changes nothing");
  auto late = message(Kind::session_write);
  late.record_attempt(1, {});
  late.record_attempt(2, {});
  check(late.record_failure(1, large) == RetryDecision::wait, "the newer attempt is waited for");
}

void uncertain_writes_keep_their_session() {
  for (const int attempts : {1, 2}) {
    auto request = message(dkv::Kind::session_write);
    const auto session = std::make_shared<dkv::Session>();
    request.session = session;
    request.first_sequence = 1;
    session->unsettled = {1};
    for (int id = 1; id <= attempts; ++id)
      request.record_attempt(static_cast<std::uint64_t>(id), {});
    const auto decision = request.record_failure(static_cast<std::uint64_t>(attempts),
                                                 failure("session_lost", "no", "never"));
    const bool retried = decision == dkv::Message::RetryDecision::retry && !request.session;
    check(retried == (attempts == 1), "another session only if no attempt may have arrived");
    check(session->unsettled.empty() == retried, "no write waits for one that left its session");
  }
}

void only_compatible_calls_are_batched() {
  const dkv::TimePoint later(dkv::Milliseconds(100));
  const auto merges = [](dkv::Message first, dkv::Message next) { return first.try_merge(next); };
  using Kind = dkv::Kind;
  check(merges(message(Kind::session_write), message(Kind::session_write)), "two puts");
  check(merges(message(Kind::read, "get"), message(Kind::read, "get")), "two gets");
  check(!merges(message(Kind::session_write), message(Kind::session_write, "compact")),
        "two names");
  check(!merges(message(Kind::sessionless_write), message(Kind::sessionless_write)),
        "sessionless writes");
  check(!merges(message(Kind::session_write), message(Kind::session_write, "put", later)),
        "two deadlines");
  auto large = message(Kind::session_write);
  large.operations.resize(64 * 1024);
  check(!merges(message(Kind::session_write), std::move(large)),
        "a large operation is not batched");
}

void backoff_is_exponential_with_jitter() {
  std::minstd_rand random(1);
  for (const auto& [retry, immediate] : {std::pair("same", 3), std::pair("later", 0)}) {
    auto request = message(dkv::Kind::read);
    request.last_failure.retry = retry;
    for (int i = 0; i < immediate; ++i)
      check(request.next_backoff(random).count() == 0, "the first retries are immediate");
    for (const auto backoff_ms : {20, 40, 80, 160, 320, 500, 500}) {
      const auto delay_ms = request.next_backoff(random).count();
      check(backoff_ms / 2 <= delay_ms && delay_ms <= backoff_ms,
            "between 50% and 100% of " + std::to_string(backoff_ms) + " ms");
    }
  }
}

// A test CA that signs arbitrary certificates.
class Authority {
 public:
  Authority() { crypto_sign_keypair(public_, secret_); }

  std::string key() const { return {reinterpret_cast<const char*>(public_), sizeof public_}; }

  std::string block(std::int64_t from = now - 10, std::int64_t to = now + 10) const {
    return signed_block("DKV AUTHORITY", "dkv authority 1\0"sv, dkv::pack({1, key(), from, to}));
  }

  std::string certificate(const std::string& role, const std::string& curve_key, int serial = 1,
                          std::int64_t from = now - 10, std::int64_t to = now + 10) const {
    return signed_block("DKV CERTIFICATE", "dkv certificate 2\0"sv,
                        dkv::pack({2, Text{"app"}, curve_key, Text{role}, from, to, serial}));
  }

  static std::string block_of(const std::string& label, const std::string& bytes) {
    std::string text(sodium_base64_ENCODED_LEN(bytes.size(), sodium_base64_VARIANT_ORIGINAL), '\0');
    sodium_bin2base64(text.data(), text.size(), raw(bytes), bytes.size(),
                      sodium_base64_VARIANT_ORIGINAL);
    text.pop_back();
    return "# a comment\n-----BEGIN " + label + "-----\n" + text.substr(0, 20) + "\n" +
           text.substr(20) + "\n-----END " + label + "-----\n";
  }

  static const unsigned char* raw(const std::string& bytes) {
    return reinterpret_cast<const unsigned char*>(bytes.data());
  }

 private:
  std::string signed_block(const std::string& label, std::string_view purpose,
                           const std::string& body) const {
    const std::string message = std::string(purpose) + body;
    std::string bytes(crypto_sign_BYTES, '\0');
    crypto_sign_detached(reinterpret_cast<unsigned char*>(bytes.data()), nullptr, raw(message),
                         message.size(), secret_);
    return block_of(label, bytes + body);
  }

  unsigned char public_[crypto_sign_PUBLICKEYBYTES], secret_[crypto_sign_SECRETKEYBYTES];
};

void trust_files_are_validated() {
  const Authority ca, other_ca;
  const std::string older(32, 'o');
  const std::string newer(32, 'n');
  const std::string unusable(32, 'p');
  const auto is_rejected = [](const std::string& text) {
    return error_code_of<dkv::Rejected>([&] { dkv::read_trust(text); }) == "credentials";
  };
  const auto trust = dkv::read_trust(
      other_ca.block() + ca.block() + ca.certificate("server", older, 1, now - 9, now - 1) +
      ca.certificate("node", unusable, 4) + other_ca.certificate("server", newer, 2));
  check(trust.server_keys == std::vector{newer, older}, "all pinned servers, newest first");
  check(is_rejected(ca.block() + other_ca.certificate("server", newer)),
        "another authority's server");
  check(is_rejected(ca.block()), "no server");
  check(is_rejected(ca.certificate("server", newer)), "no authority");
  auto corrupt = ca.block() + ca.certificate("server", newer);
  corrupt[corrupt.find("CERTIFICATE-----\n") + 60] ^= 1;
  check(is_rejected(corrupt), "a corrupt certificate");
  for (std::size_t length = 0; length < corrupt.size() - 40; length += 7)
    check(is_rejected(corrupt.substr(0, length)), "a truncated trust file");
}

class TempDirectory {
 public:
  TempDirectory() {
    std::string pattern = std::filesystem::temp_directory_path() / "dkv-test-XXXXXX";
    path_ = mkdtemp(pattern.data());
  }
  ~TempDirectory() { std::filesystem::remove_all(path_); }

  std::string file(const std::string& name, const std::string& text, mode_t mode = 0600) const {
    const auto path = path_ + "/" + name;
    std::ofstream(path) << text;
    chmod(path.c_str(), mode);
    return path;
  }

 private:
  std::string path_;
};

std::string key_text(const std::string& key, std::int64_t ops = 0, std::int64_t memory = 0,
                     const std::string& salt = "") {
  return Authority::block_of("DKV SECRET KEY",
                             dkv::pack({1, Text{"curve"}, ops, memory, salt, key}));
}

std::string encrypted_key_text(const std::string& key, const std::string& passphrase) {
  const std::string salt(crypto_pwhash_SALTBYTES, 's');
  const std::string nonce(crypto_secretbox_NONCEBYTES, 'n');
  constexpr std::int64_t ops = 1;
  constexpr std::int64_t memory = 8192 * 1024;
  unsigned char derived[crypto_secretbox_KEYBYTES];
  if (crypto_pwhash(derived, sizeof derived, passphrase.data(), passphrase.size(),
                    Authority::raw(salt), ops, memory, crypto_pwhash_ALG_ARGON2ID13) != 0)
    std::abort();
  std::string box(key.size() + crypto_secretbox_MACBYTES, '\0');
  crypto_secretbox_easy(reinterpret_cast<unsigned char*>(box.data()), Authority::raw(key),
                        key.size(), Authority::raw(nonce), derived);
  return key_text(nonce + box, ops, memory, salt);
}

void key_must_be_private_and_match_the_certificate() {
  const Authority ca;
  const TempDirectory directory;
  std::string secret(32, '\0');
  std::string public_key(32, '\0');
  crypto_box_keypair(reinterpret_cast<unsigned char*>(public_key.data()),
                     reinterpret_cast<unsigned char*>(secret.data()));
  const auto trust =
      directory.file("trust", ca.block() + ca.certificate("server", std::string(32, 's')));
  const auto app = directory.file("app.cert", ca.certificate("writer", public_key));
  const auto read = [&](const std::string& certificate, const std::string& key,
                        const std::string& passphrase = "") {
    return error_code_of<dkv::Rejected>(
        [&] { dkv::read_credentials(trust, certificate, key, passphrase, now); });
  };
  const auto key = directory.file("app.key", key_text(secret));
  check(read(app, key) == "no error", "matching files are accepted");
  check(read(app, directory.file("open.key", key_text(secret), 0644)) == "credentials",
        "a key that others can read");
  check(read(app, directory.file("other.key", key_text(std::string(32, 'x')))) == "credentials",
        "a key of another certificate");
  check(read(directory.file("n1.cert", ca.certificate("node", public_key)), key) == "credentials",
        "a node's certificate");
  check(read(directory.file("old.cert", ca.certificate("writer", public_key, 1, now - 9, now - 1)),
             key) == "credentials",
        "an expired certificate");
  const auto exposed = directory.file("Ada's $app.key", key_text(secret), 0644);
  auto advice = error_message_of<dkv::Rejected>(
      [&] { dkv::read_credentials(trust, app, exposed, "", now); });
  advice = advice.substr(advice.find('`') + 1);
  advice.pop_back();
  check(std::system(advice.c_str()) == 0 && read(app, exposed) == "no error",
        "the advised command works for any path: " + advice);
  check(error_message_of<dkv::Rejected>([&] {
          dkv::read_credentials(trust, "/dev/zero", key, "", now);
        }).starts_with("credentials: /dev/zero is too large"),
        "an endless file");
  check(read(app, "/nowhere") == "credentials", "a missing key file");
  const auto encrypted = directory.file("locked.key", encrypted_key_text(secret, "open sesame"));
  check(read(app, encrypted, "open sesame") == "no error", "an encrypted key, and its passphrase");
  check(read(app, encrypted, "open") == "credentials", "an encrypted key, and another passphrase");
  check(read(app, encrypted) == "credentials", "an encrypted key without a passphrase");
}

void bundles_are_validated() {
  const Authority ca, other_ca;
  const TempDirectory directory;
  std::string secret(32, '\0');
  std::string public_key(32, '\0');
  crypto_box_keypair(reinterpret_cast<unsigned char*>(public_key.data()),
                     reinterpret_cast<unsigned char*>(secret.data()));
  const std::string server(32, 's');
  const std::string line = "endpoints: a:1, [::1]:2\r\n";
  const auto client_certificate = ca.certificate("writer", public_key);
  const auto key = key_text(secret);
  const auto trust = ca.block() + ca.certificate("server", server);
  const auto bundle = "# endpoints: no:1\n" + line + client_certificate + key + trust;
  const auto read = [&](const std::string& text, mode_t mode = 0600) {
    return dkv::read_bundle(directory.file("app.dkvkey", text, mode), "open sesame", now);
  };
  const auto check_rejected = [&](const std::string& text, const std::string& reason,
                                  mode_t mode = 0600) {
    const auto error = error_message_of<dkv::Rejected>([&] { read(text, mode); });
    check(error.starts_with("credentials") && error.contains("app.dkvkey") &&
              error.contains(reason),
          "a bundle is refused with '" + reason + "', not with: " + error);
  };
  const auto credentials = read(bundle);
  check(credentials.secret_key == secret && credentials.server_keys == std::vector{server},
        "the keys of a bundle");
  check(credentials.endpoints == std::vector<std::string>{"a:1", "[::1]:2"},
        "the endpoints of a bundle");
  check(client_certificate.ends_with(credentials.certificate),
        "only the client's certificate is presented");
  check(read(client_certificate + key + trust).endpoints.empty(), "a bundle without endpoints");
  check(read(client_certificate + encrypted_key_text(secret, "open sesame") + trust).secret_key ==
            secret,
        "a bundle with an encrypted key");
  for (const auto* start : {"\xef\xbb\xbf", " \t"}) {
    const auto text = start + line + client_certificate + key + trust;
    check(read(text).endpoints == credentials.endpoints &&
              dkv::read_bundle(text, "", now).endpoints == credentials.endpoints,
          "endpoints after a byte order mark or indentation");
  }
  auto utf16 = "\xff\xfe"s;
  for (const char character : bundle) utf16 += {character, '\0'};
  check_rejected(utf16, "is not UTF-8 text");
  check(error_message_of<dkv::Rejected>([&] { dkv::read_bundle(utf16, "", now); })
            .starts_with("credentials: the bundle text is not UTF-8 text"),
        "the text of a bundle in UTF-16");
  check_rejected(bundle, "chmod 600", 0644);
  if (geteuid() == 0)
    check(read(bundle, 0640).secret_key == secret, "root's group may read it");
  else
    check_rejected(bundle, "chmod 600", 0640);
  check_rejected(line + bundle, "multiple `endpoints:` lines");
  check_rejected(client_certificate + trust, "DKV SECRET KEY block is missing");
  check_rejected(client_certificate + key_text(std::string(32, 'x')) + trust, "does not match");
  check_rejected(other_ca.certificate("writer", public_key) + key + trust,
                 "not signed by the trusted CA");
  check_rejected(ca.certificate("writer", public_key, 1, now - 9, now - 1) + key + trust,
                 "certificate expired on 2027-01-15");
  check_rejected(bundle + std::string(64 * 1024, '#'), "too large (over 65536 bytes)");
  for (std::size_t length = 0; length < bundle.size() - 1; length += 7)
    check_rejected(bundle.substr(0, length), "");
}

std::string resolve(dkv::Resolver& resolver) {
  while (resolver.is_resolving()) std::this_thread::yield();
  return resolver.resolved_address();
}

void host_names_are_resolved() {
  for (const auto* address : {"10.0.0.1:3000", "[::1]:3000"}) {
    dkv::Resolver resolver(address);
    check(!resolver.is_resolving() && resolver.resolved_address() == address,
          "an IP address is not looked up: "s + address);
  }
  dkv::Resolver name("localhost:3000");
  const auto found = resolve(name);
  check(found == "127.0.0.1:3000" || found == "[::1]:3000",
        "localhost resolves to a loopback address, not to " + found);
  for (const auto* invalid : {"", "$HOST:3000", "host", "no-such-host.invalid:3000"}) {
    dkv::Resolver resolver(invalid);
    check(resolve(resolver).empty(), "resolution fails for "s + invalid);
  }
}

void timeouts_name_the_duration_and_the_endpoint() {
  dkv::Client kv(
      {.endpoints = {"127.0.0.1:1"}, .insecure = true, .timeout = dkv::Milliseconds(250)});
  const auto error = error_message_of<dkv::Rejected>([&] { kv.get("k"); });
  check(error.starts_with("timeout: request timed out after 0.25s: 127.0.0.1:1: cannot connect"),
        "unexpected timeout message: " + error);
}

void an_empty_optional_is_no_expected_revision() {
  const auto check_type = []<typename Expected>(Expected) {
    check(std::is_convertible_v<int, Expected> &&
              !std::is_convertible_v<std::optional<std::int64_t>, Expected> &&
              !std::is_convertible_v<std::nullopt_t, Expected>,
          "`expected` takes a number, but no optional");
  };
  check_type(dkv::PutOptions{}.expected);
  check_type(dkv::EraseOptions{}.expected);
}

void deleting_a_range_needs_its_end() {
  const auto erase = [](const dkv::Range& range) {
    return error_code_of<dkv::Rejected>([&] { dkv::Do::erase(range); });
  };
  check(erase({.start = "a"}) == "bad_request", "a range without an end");
  check(erase({}) == "bad_request", "a default range");
  check(erase({"a", "b"}) == "no error", "a range with an end");
  check(erase(dkv::prefix("\xff")) == "no error", "a prefix that has no end");
  dkv::Client kv({.endpoints = {"127.0.0.1:1"}, .insecure = true, .timeout = dkv::Milliseconds(1)});
  const auto call = [&](const dkv::Arguments& arguments) {
    return error_code_of<dkv::Rejected>([&] { kv.call("delete_range", arguments); });
  };
  check(call({"a"}) == "bad_request" && call({"a", nullptr, 5}) == "bad_request",
        "a call without an end");
  check(call({"a", ""}) == "timeout", "a call with an empty end is sent");
}

void nesting_is_limited() {
  const auto nest = [](int levels) {
    return error_code_of<dkv::Rejected>([&] {
      auto operation = dkv::Do::get("k");
      for (int level = 0; level < levels; ++level)
        operation = dkv::Do::txn({.otherwise = {operation}});
    });
  };
  check(nest(16) == "no error" && nest(17) == "txn_too_large", "at most 16 levels");
}

// Without a cursor, a long poll would not detect that the cluster was recreated.
void a_poll_waits_only_with_a_cursor() {
  dkv::Poller poller(nullptr, dkv::key("k"), 5);
  const auto wait_ms = [&] { return std::get<std::int64_t>(poller.arguments()[4]); };
  check(wait_ms() < 100, "the first poll is short");
  const auto result = "\x93\x90\xc4\x01!\x05"sv;  // [[], b"!", 5]
  poller.consume(*msgpack::unpack(result.data(), result.size()));
  check(wait_ms() > 10'000, "the next one waits");
}

void a_cause_is_logged_once_it_persists_and_then_once_a_minute() {
  std::stringbuf text;
  auto* const original = std::clog.rdbuf(&text);
  dkv::RetryLog log("work");
  for (const auto& outage : {std::vector{0, 1}, {10, 11, 12, 71, 72}, {200}}) {
    for (const int second : outage)
      log.record_failure(dkv::Failure::not_applied("busy", std::to_string(second)),
                         dkv::TimePoint(std::chrono::seconds(second)));
    log.record_success();
  }
  std::clog.rdbuf(original);
  check(text.str() == "dkv: cannot work, retrying: busy: 12\n"
                      "dkv: cannot work, retrying: busy: 72\n"
                      "dkv: able to work again\n",
        "unexpected log: " + text.str());
}

}  // namespace

int main() {
  if (sodium_init() < 0) return 1;
  requests_match_the_golden_vector();
  malformed_replies_are_skipped();
  extra_result_fields_are_ignored();
  outcomes_are_merged_over_attempts();
  uncertain_writes_keep_their_session();
  only_compatible_calls_are_batched();
  backoff_is_exponential_with_jitter();
  a_poll_waits_only_with_a_cursor();
  trust_files_are_validated();
  key_must_be_private_and_match_the_certificate();
  bundles_are_validated();
  host_names_are_resolved();
  timeouts_name_the_duration_and_the_endpoint();
  an_empty_optional_is_no_expected_revision();
  deleting_a_range_needs_its_end();
  nesting_is_limited();
  a_cause_is_logged_once_it_persists_and_then_once_a_minute();
  return report_results();
}
