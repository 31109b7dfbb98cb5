// What needs no cluster: bytes on the wire, outcomes over attempts, and files that must be refused.

#include <sodium.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <thread>

#include "check.hpp"
#include "credentials.hpp"
#include "message.hpp"
#include "poller.hpp"
#include "route.hpp"

using namespace std::string_literals;
using namespace std::string_view_literals;

namespace {

using dkv::Text;

constexpr std::int64_t now = 1'800'000'000;

std::string from_hex(std::string_view hex) {
  std::string bytes;
  for (std::size_t at = 0; at < hex.size();) {
    if (hex[at] == ' ') {
      ++at;
      continue;
    }
    bytes += static_cast<char>(std::stoi(std::string(hex.substr(at, 2)), nullptr, 16));
    at += 2;
  }
  return bytes;
}

// The golden vector `message: writes of a session`.
void messages_have_the_bytes_of_the_protocol() {
  const auto operations = dkv::pack({Text{"put"}, "a", "1"}) +
                          dkv::pack({Text{"put"}, "b", "2", 0}) + dkv::pack({Text{"delete"}, "c"});
  const dkv::Heading heading{
      .id = INT64_MAX, .session = 7, .first = 12, .lowest = 9, .ttl_ms = 2500};
  check(dkv::pack_message(heading, 3, operations) ==
            from_hex("9702cf7fffffffffffffff070c09cd09c49393a3707574c40161c4013194a3707574c40162"
                     "c401320092a664656c657465c40163"),
        "three writes of a session");
  check(dkv::pack({nullptr, true, 300}) == from_hex("93c0c3cd012c"),
        "a default, a bool and an int");
}

void replies_are_read_and_all_else_is_left_out() {
  // Of another version's form; then put, at place 3, with what is not known yet.
  const auto replies = dkv::read_replies(from_hex("9302 91c0 970103c0cd012c910709c3"));
  check(replies.size() == 1 && replies[0].id == 1 && replies[0].place == 3, "one of them is one");
  const auto& answer = replies[0].answers.at(0);
  check(answer.revision == 300 && answer.lag_ms == 9 && answer.result.as<int>() == 7, "its answer");
  // [2, [1, 0, [{code: "busy", retry: "later", place: 1}], 0, [nil, nil]]]
  const auto refused = dkv::read_replies(
      from_hex("92029501009183a4636f6465a462757379a57265747279a56c61746572a5706c616365010092c0c0"));
  check(refused.at(0).errors.at(0).place == 1U && refused[0].errors[0].failure.code == "busy" &&
            refused[0].errors[0].failure.applied == "unknown",
        "an error that does not say `applied` claims nothing");
  for (const auto* garbage : {"", "c1ff", "c3", "90", "9203950100c0009107", "9202940100c000"})
    check(dkv::read_replies(from_hex(garbage)).empty(), "no reply: "s + garbage);
}

void results_may_grow() {
  const auto result = [](const char* hex) {
    const auto bytes = from_hex(hex);
    return msgpack::unpack(bytes.data(), bytes.size());
  };
  const auto array = result("93 01 a161 c3"), map = result("82 a16b c0 a16c 02");
  check(dkv::elements<int, std::string>(*array) == std::tuple(1, "a"s), "the first two of three");
  check(dkv::field<int>(*map, "l") == 2 && !dkv::field<int>(*map, "k") &&
            !dkv::field<int>(*array, "l"),
        "a field, one that is nil, and none");
}

dkv::Failure failure(const char* code, const char* applied, const char* retry) {
  return {code, applied, retry, "", "Words.", std::nullopt};
}

dkv::Message message(dkv::Kind kind, const char* name = "put", dkv::TimePoint deadline = {}) {
  return {name, {"key"}, kind, deadline, [](const auto&) {}};
}

void outcomes_are_merged_over_attempts() {
  using Verdict = dkv::Message::Verdict;
  using Kind = dkv::Kind;
  // Sends a message so many times, lets the last attempt be refused, and compares.
  const auto expect = [](Kind kind, int attempts, const dkv::Failure& refusal, Verdict verdict,
                         const char* applied, const char* claim) {
    auto it = message(kind);
    for (int id = 1; id <= attempts; ++id) it.sent_as(static_cast<std::uint64_t>(id), {});
    check(it.refuse(static_cast<std::uint64_t>(attempts), refusal) == verdict &&
              it.outcome().applied == applied,
          claim);
  };
  const auto busy = failure("busy", "no", "later"), large = failure("too_large", "no", "never");
  const auto unknown = failure("timeout", "unknown", "same");
  expect(Kind::numbered, 1, busy, Verdict::again, "no", "refused for now: sent again");
  expect(Kind::numbered, 1, large, Verdict::settled, "no", "refused in the only attempt");
  expect(Kind::numbered, 2, large, Verdict::settled, "unknown", "one silent attempt is enough");
  expect(Kind::numbered, 1, unknown, Verdict::again, "unknown", "unknown in a session: sent again");
  expect(Kind::numbered, 1, failure("novel", "yes", "never"), Verdict::settled, "yes",
         "it was done");
  expect(Kind::change, 1, busy, Verdict::again, "no", "a change that a node did not begin");
  expect(Kind::change, 1, unknown, Verdict::settled, "unknown", "a change is not repeated");
  expect(Kind::read, 3, large, Verdict::settled, "no", "a read changes nothing");
  auto late = message(Kind::numbered);
  late.sent_as(1, {});
  late.sent_as(2, {});
  check(late.refuse(1, large) == Verdict::wait, "the newer attempt is waited for");
}

void a_number_is_kept_after_it_may_have_been_used() {
  for (const int attempts : {1, 2}) {
    auto it = message(dkv::Kind::numbered);
    it.session = std::make_shared<dkv::Session>();
    for (int id = 1; id <= attempts; ++id) it.sent_as(static_cast<std::uint64_t>(id), {});
    const auto verdict =
        it.refuse(static_cast<std::uint64_t>(attempts), failure("session_lost", "no", "never"));
    const bool again = verdict == dkv::Message::Verdict::again && !it.session;
    check(again == (attempts == 1), "another session only if no attempt may have arrived");
  }
}

void only_what_is_alike_shares_a_message() {
  const dkv::TimePoint later(dkv::Milliseconds(100));
  const auto joins = [](dkv::Message first, dkv::Message next) { return first.join(next); };
  using Kind = dkv::Kind;
  check(joins(message(Kind::numbered), message(Kind::numbered)), "two puts");
  check(joins(message(Kind::read, "get"), message(Kind::read, "get")), "two gets");
  check(!joins(message(Kind::numbered), message(Kind::numbered, "compact")), "two names");
  check(!joins(message(Kind::change), message(Kind::change)), "changes without a session");
  check(!joins(message(Kind::numbered), message(Kind::numbered, "put", later)), "two deadlines");
  auto large = message(Kind::numbered);
  large.operations.resize(64 * 1024);
  check(!joins(message(Kind::numbered), large), "what is large travels alone");
  auto revokes = message(Kind::numbered, "revoke");
  for (int count = 2; count <= 9; ++count) {
    auto next = message(Kind::numbered, "revoke");
    check(revokes.join(next) == (count <= 8), "at most eight bulk deletes");
  }
}

void pauses_grow_and_are_drawn() {
  std::minstd_rand random(1);
  for (const auto& [retry, quick] : {std::pair("same", 3), std::pair("later", 0)}) {
    auto it = message(dkv::Kind::read);
    it.last.retry = retry;
    for (int at = 0; at < quick; ++at) check(it.pause(random).count() == 0, "at once at first");
    for (const auto whole : {20, 40, 80, 160, 320, 500, 500}) {
      const auto pause = it.pause(random).count();
      check(whole / 2 <= pause && pause <= whole,
            "between half and the whole of " + std::to_string(whole) + " ms");
    }
  }
}

// An authority made for the test, which can sign what it likes.
class Authority {
 public:
  Authority() { crypto_sign_keypair(public_, secret_); }

  std::string key() const { return {reinterpret_cast<const char*>(public_), sizeof public_}; }

  std::string block(std::int64_t from = now - 10, std::int64_t to = now + 10) const {
    return signed_block("DKV AUTHORITY", "dkv authority 1\0"sv, dkv::pack({1, key(), from, to}));
  }

  std::string certificate(const std::string& role, const std::string& curve_key, int serial = 1,
                          std::int64_t from = now - 10, std::int64_t to = now + 10) const {
    return signed_block("DKV CERTIFICATE", "dkv certificate 1\0"sv,
                        dkv::pack({1, Text{"app"}, curve_key, Text{role}, from, to, serial}));
  }

  static std::string block_of(const std::string& label, const std::string& bytes) {
    std::string text(sodium_base64_ENCODED_LEN(bytes.size(), sodium_base64_VARIANT_ORIGINAL), '\0');
    sodium_bin2base64(text.data(), text.size(), raw(bytes), bytes.size(),
                      sodium_base64_VARIANT_ORIGINAL);
    text.pop_back();
    return "# for people\n-----BEGIN " + label + "-----\n" + text.substr(0, 20) + "\n" +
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

void only_what_is_signed_and_valid_is_trusted() {
  const Authority ours, theirs;
  const std::string older(32, 'o'), newer(32, 'n'), past(32, 'p');
  const auto refused = [](const std::string& text) {
    return code_of<dkv::Rejected>([&] { dkv::read_trust(text, now); }) == "credentials";
  };
  const auto trust =
      dkv::read_trust(ours.block() + ours.certificate("server", older, 1) +
                          ours.certificate("server", past, 3, now - 9, now - 1) +
                          ours.certificate("node", past, 4) + ours.certificate("server", newer, 2),
                      now);
  check(trust.server_keys == std::vector{newer, older}, "servers that are valid now, newest first");
  check(refused(ours.block() + theirs.certificate("server", newer)), "another authority's server");
  check(refused(ours.block() + ours.certificate("server", past, 1, now - 9, now - 1)),
        "no server that is valid now");
  check(refused(ours.block(now - 9, now - 1) + ours.certificate("server", newer)),
        "an authority whose time is over");
  check(refused(ours.block() + theirs.block() + ours.certificate("server", newer)),
        "two authorities");
  check(refused(ours.certificate("server", newer)), "no authority");
  auto damaged = ours.block() + ours.certificate("server", newer);
  damaged[damaged.find("CERTIFICATE-----\n") + 60] ^= 1;
  check(refused(damaged), "a damaged certificate");
  for (std::size_t length = 0; length < damaged.size() - 40; length += 7)
    check(refused(damaged.substr(0, length)), "a trust file that is cut off");
}

class Folder {
 public:
  Folder() {
    std::string pattern = std::filesystem::temp_directory_path() / "dkv-test-XXXXXX";
    path_ = mkdtemp(pattern.data());
  }
  ~Folder() { std::filesystem::remove_all(path_); }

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

std::string locked_key_text(const std::string& key, const std::string& passphrase) {
  const std::string salt(crypto_pwhash_SALTBYTES, 's'), nonce(crypto_secretbox_NONCEBYTES, 'n');
  constexpr std::int64_t ops = 1, memory = 8192 * 1024;
  unsigned char derived[crypto_secretbox_KEYBYTES];
  if (crypto_pwhash(derived, sizeof derived, passphrase.data(), passphrase.size(),
                    Authority::raw(salt), ops, memory, crypto_pwhash_ALG_ARGON2ID13) != 0)
    std::abort();
  std::string box(key.size() + crypto_secretbox_MACBYTES, '\0');
  crypto_secretbox_easy(reinterpret_cast<unsigned char*>(box.data()), Authority::raw(key),
                        key.size(), Authority::raw(nonce), derived);
  return key_text(nonce + box, ops, memory, salt);
}

void keys_are_read_only_where_they_are_secret_and_fit() {
  const Authority ours;
  const Folder folder;
  std::string secret(32, '\0'), fitting(32, '\0');
  crypto_box_keypair(reinterpret_cast<unsigned char*>(fitting.data()),
                     reinterpret_cast<unsigned char*>(secret.data()));
  const auto trust =
      folder.file("trust", ours.block() + ours.certificate("server", std::string(32, 's')));
  const auto app = folder.file("app.cert", ours.certificate("writer", fitting));
  const auto read = [&](const std::string& certificate, const std::string& key,
                        const std::string& passphrase = "") {
    return code_of<dkv::Rejected>(
        [&] { dkv::read_credentials(trust, certificate, key, passphrase, now); });
  };
  const auto key = folder.file("app.key", key_text(secret));
  check(read(app, key) == "no error", "three files that fit");
  check(read(app, folder.file("open.key", key_text(secret), 0644)) == "credentials",
        "a key that others can read");
  check(read(app, folder.file("other.key", key_text(std::string(32, 'x')))) == "credentials",
        "a key of another certificate");
  check(read(folder.file("n1.cert", ours.certificate("node", fitting)), key) == "credentials",
        "a node's certificate");
  check(read(folder.file("old.cert", ours.certificate("writer", fitting, 1, now - 9, now - 1)),
             key) == "credentials",
        "a certificate whose time is over");
  check(read(app, "/nowhere") == "credentials", "a key that is not there");
  const auto locked = folder.file("locked.key", locked_key_text(secret, "open sesame"));
  check(read(app, locked, "open sesame") == "no error", "a locked key, and its passphrase");
  check(read(app, locked, "open") == "credentials", "a locked key, and another passphrase");
  check(read(app, locked) == "credentials", "a locked key without a passphrase");
}

void a_bundle_is_checked_like_three_files() {
  const Authority ours, theirs;
  const Folder folder;
  std::string secret(32, '\0'), fitting(32, '\0');
  crypto_box_keypair(reinterpret_cast<unsigned char*>(fitting.data()),
                     reinterpret_cast<unsigned char*>(secret.data()));
  const std::string server(32, 's'), line = "endpoints: a:1, [::1]:2\r\n";
  const auto own = ours.certificate("writer", fitting), key = key_text(secret);
  const auto trust = ours.block() + ours.certificate("server", server);
  const auto whole = "# endpoints: no:1\n" + line + own + key + trust;
  const auto read = [&](const std::string& text, mode_t mode = 0600) {
    return dkv::read_bundle(folder.file("app.dkvkey", text, mode), "open sesame", now);
  };
  const auto refused = [&](const std::string& text, const std::string& why, mode_t mode = 0600) {
    const auto words = words_of<dkv::Rejected>([&] { read(text, mode); });
    check(words.starts_with("credentials") && words.find("app.dkvkey") != std::string::npos &&
              words.find(why) != std::string::npos,
          "a bundle is refused with '" + why + "', not with: " + words);
  };
  const auto it = read(whole);
  check(it.secret_key == secret && it.server_keys == std::vector{server}, "the keys of a bundle");
  check(it.endpoints == std::vector<std::string>{"a:1", "[::1]:2"}, "its endpoints");
  check(own.ends_with(it.certificate), "only the client's certificate is presented");
  check(read(own + key + trust).endpoints.empty(), "a bundle without endpoints");
  check(read(own + locked_key_text(secret, "open sesame") + trust).secret_key == secret,
        "a bundle with a locked key");
  refused(whole, "chmod 600", 0644);
  if (geteuid() == 0)
    check(read(whole, 0640).secret_key == secret, "root's group may read it");
  else
    refused(whole, "chmod 600", 0640);
  refused(line + whole, "more than one line");
  refused(own + trust, "DKV SECRET KEY is missing");
  refused(own + key_text(std::string(32, 'x')) + trust, "is not the key of");
  refused(theirs.certificate("writer", fitting) + key + trust, "another authority's");
  refused(ours.certificate("writer", fitting, 1, now - 9, now - 1) + key + trust, "expired");
  refused(whole + std::string(64 * 1024, '#'), "too long");
  for (std::size_t length = 0; length < whole.size() - 1; length += 7)
    refused(whole.substr(0, length), "");
}

std::string settled(dkv::Route& route) {
  while (route.sought()) std::this_thread::yield();
  return route.number();
}

void hosts_become_numbers() {
  for (const auto* number : {"10.0.0.1:3000", "[::1]:3000"}) {
    dkv::Route route(number);
    check(!route.sought() && route.number() == number, "a number is not looked up: "s + number);
  }
  dkv::Route name("localhost:3000");
  const auto found = settled(name);
  check(found == "127.0.0.1:3000" || found == "[::1]:3000",
        "a name leads to a number, not to " + found);
  for (const auto* wrong : {"", "$HOST:3000", "host", "no-such-host.invalid:3000"}) {
    dkv::Route route(wrong);
    check(settled(route).empty(), "no number is known for "s + wrong);
  }
}

// Without one it would not notice a cluster that is made anew meanwhile.
void a_poll_waits_only_with_a_cursor() {
  dkv::Poller poller(nullptr, dkv::key("k"), 5);
  const auto wait_ms = [&] { return std::get<std::int64_t>(poller.arguments()[4]); };
  check(wait_ms() < 100, "the first poll is short");
  const auto result = "\x93\x90\xc4\x01!\x05"sv;  // [[], b"!", 5]
  poller.take(*msgpack::unpack(result.data(), result.size()));
  check(wait_ms() > 10'000, "the next one waits");
}

}  // namespace

int main() {
  if (sodium_init() < 0) return 1;
  messages_have_the_bytes_of_the_protocol();
  replies_are_read_and_all_else_is_left_out();
  results_may_grow();
  outcomes_are_merged_over_attempts();
  a_number_is_kept_after_it_may_have_been_used();
  only_what_is_alike_shares_a_message();
  pauses_grow_and_are_drawn();
  a_poll_waits_only_with_a_cursor();
  only_what_is_signed_and_valid_is_trusted();
  keys_are_read_only_where_they_are_secret_and_fit();
  a_bundle_is_checked_like_three_files();
  hosts_become_numbers();
  return verdict();
}
