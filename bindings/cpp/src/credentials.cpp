#include "credentials.hpp"

#include <sodium.h>
#include <sys/stat.h>

#include <algorithm>
#include <fstream>
#include <map>
#include <sstream>

#include "dkv/answer.hpp"
#include "dkv/errors.hpp"
#include "redaction.hpp"

namespace dkv {
namespace {

using namespace std::string_view_literals;

constexpr std::size_t signature_bytes = 64;
constexpr std::size_t curve_key_bytes = 32;
constexpr std::size_t certificate_text_bytes_max = 4096;
constexpr std::size_t trust_text_bytes_max = 64 * 1024;
constexpr std::size_t bundle_text_bytes_max = 64 * 1024;

[[noreturn]] void refuse(const std::string& words) {
  throw Rejected({.code = "credentials", .words = words});
}

const unsigned char* raw(std::string_view bytes) {
  return reinterpret_cast<const unsigned char*>(bytes.data());
}
unsigned char* raw(std::string& bytes) { return reinterpret_cast<unsigned char*>(bytes.data()); }

struct Block {
  std::string label;
  std::string bytes;
};

struct Certificate {
  std::string curve_key, role;
  std::int64_t not_before, not_after;  // Unix seconds
  std::uint64_t serial;
};

std::string decode_base64(std::string_view text) {
  std::string bytes(text.size(), '\0');
  std::size_t length = 0;
  const char* end = nullptr;
  const int failed = sodium_base642bin(raw(bytes), bytes.size(), text.data(), text.size(),
                                       " \t\r\n", &length, &end, sodium_base64_VARIANT_ORIGINAL);
  if (failed != 0 || end != text.data() + text.size()) refuse("The base64 of a block is damaged.");
  bytes.resize(length);
  return bytes;
}

std::vector<Block> read_blocks(std::string_view text) {
  constexpr std::string_view begin = "-----BEGIN ", dashes = "-----";
  std::vector<Block> blocks;
  for (std::size_t at = 0; (at = text.find(begin, at)) != std::string_view::npos;) {
    const auto label_at = at + begin.size();
    const auto label_end = text.find(dashes, label_at);
    if (label_end == std::string_view::npos) refuse("A BEGIN line is cut off.");
    const std::string label(text.substr(label_at, label_end - label_at));
    const auto body_at = label_end + dashes.size();
    const auto body_end = text.find("-----END " + label + "-----", body_at);
    if (body_end == std::string_view::npos) refuse("A block has no END line.");
    blocks.push_back({label, decode_base64(text.substr(body_at, body_end - body_at))});
    at = body_end + 1;
  }
  return blocks;
}

Block read_only_block(std::string_view text, const std::string& label) {
  auto blocks = read_blocks(text);
  if (blocks.size() != 1 || blocks[0].label != label)
    refuse("it must have exactly one block " + label + ".");
  return std::move(blocks[0]);
}

// The elements of a packed array after the first, which is the version 1. What is not so throws.
template <typename... Types>
std::tuple<int, Types...> unpack(std::string_view body) {
  const auto handle = msgpack::unpack(body.data(), body.size());
  const auto values = elements<int, Types...>(*handle);
  if (std::get<0>(values) != 1) throw msgpack::type_error();
  return values;
}

// The body that follows a signature.
std::string_view body_of(const Block& block) {
  if (block.bytes.size() <= signature_bytes) refuse("The block " + block.label + " is too short.");
  return std::string_view(block.bytes).substr(signature_bytes);
}

// The signature must be `key`'s over `purpose` and the body.
void check_signature(const Block& block, std::string_view purpose, const std::string& key) {
  const auto message = std::string(purpose).append(body_of(block));
  if (key.size() != crypto_sign_PUBLICKEYBYTES ||
      crypto_sign_verify_detached(raw(block.bytes), raw(message), message.size(), raw(key)) != 0)
    refuse("A signature does not fit: it is another authority's, or damaged.");
}

void check_time(const std::string& what, std::int64_t from, std::int64_t to, std::int64_t now) {
  if (now < from) refuse(what + " is not valid yet. Check this machine's clock.");
  if (now > to) refuse(what + " has expired. Ask for a new one.");
}

Certificate parse_certificate(const Block& block, const std::string& authority) {
  check_signature(block, "dkv certificate 1\0"sv, authority);
  const auto [version, name, curve_key, role, not_before, not_after, serial] =
      unpack<std::string, std::string, std::string, std::int64_t, std::int64_t, std::uint64_t>(
          body_of(block));
  if (curve_key.size() != curve_key_bytes) throw msgpack::type_error();
  return {curve_key, role, not_before, not_after, serial};
}

// The authority proves its own block: the key is in the body that it signs.
std::string parse_authority(const Block& block, std::int64_t now) {
  const auto [version, key, from, to] =
      unpack<std::string, std::int64_t, std::int64_t>(body_of(block));
  check_signature(block, "dkv authority 1\0"sv, key);
  check_time("The authority of the trust file", from, to, now);
  return key;
}

// Runs a reader of untrusted bytes: whatever msgpack throws is a refusal, with the file's name.
template <typename Read>
auto sound(const std::string& what, Read read) {
  try {
    return read();
  } catch (const Rejected& error) {
    refuse(what + ": " + error.failure().words);
  } catch (const std::exception&) {
    refuse(what + " is damaged. Copy it again from where it was made.");
  }
}

std::string read_file(const std::string& path, std::size_t bytes_max) {
  std::ifstream file(path, std::ios::binary);
  if (!file) refuse("Cannot read " + redact(path) + ". Check the path and its permissions.");
  std::ostringstream text;
  text << file.rdbuf();
  if (text.str().size() > bytes_max) refuse(path + " is too long to be what it should be.");
  return text.str();
}

std::string unlock(const std::string& sealed, const std::string& salt, std::uint64_t ops,
                   std::uint64_t memory, const std::string& passphrase) {
  constexpr std::size_t overhead = crypto_secretbox_NONCEBYTES + crypto_secretbox_MACBYTES;
  if (passphrase.empty()) refuse("it is locked. Give its passphrase.");
  if (salt.size() != crypto_pwhash_SALTBYTES || sealed.size() != overhead + curve_key_bytes)
    throw msgpack::type_error();
  unsigned char derived[crypto_secretbox_KEYBYTES];
  if (crypto_pwhash(derived, sizeof derived, passphrase.data(), passphrase.size(), raw(salt), ops,
                    memory, crypto_pwhash_ALG_ARGON2ID13) != 0)
    refuse("not enough memory to unlock it.");
  std::string key(curve_key_bytes, '\0');
  const int failed =
      crypto_secretbox_open_easy(raw(key), raw(sealed) + crypto_secretbox_NONCEBYTES,
                                 sealed.size() - crypto_secretbox_NONCEBYTES, raw(sealed), derived);
  sodium_memzero(derived, sizeof derived);
  if (failed != 0) refuse("the passphrase does not open it.");
  return key;
}

// If root owns the file, its group may read it: that is how orchestrators give a secret to one
// service.
std::string read_private_file(const std::string& path, std::size_t bytes_max) {
  struct stat facts{};
  if (stat(path.c_str(), &facts) == 0 && (facts.st_mode & (facts.st_uid == 0 ? 037 : 077)) != 0)
    refuse("others can read " + path + ". Run: chmod 600 " + path);
  return read_file(path, bytes_max);
}

// The text of a file or of a part of a bundle, and its name in errors.
struct Source {
  std::string name;
  std::string text;
};

std::string parse_key(const Source& source, const std::string& passphrase) {
  return sound(source.name, [&] {
    const auto block = read_only_block(source.text, "DKV SECRET KEY");
    const auto [version, kind, ops, memory, salt, sealed] =
        unpack<std::string, std::uint64_t, std::uint64_t, std::string, std::string>(block.bytes);
    if (kind != "curve") refuse("it is not a client's key.");
    const auto key = ops == 0 ? sealed : unlock(sealed, salt, ops, memory, passphrase);
    if (key.size() != curve_key_bytes) throw msgpack::type_error();
    return key;
  });
}

Credentials check_all(const Source& trusted, const Source& own, const Source& key,
                      const std::string& passphrase, std::int64_t now) {
  if (sodium_init() < 0) refuse("libsodium cannot be used on this machine.");
  const auto trust = read_trust(trusted.text, now, trusted.name);
  const auto certificate = sound(own.name, [&] {
    const auto it =
        parse_certificate(read_only_block(own.text, "DKV CERTIFICATE"), trust.authority);
    check_time("it", it.not_before, it.not_after, now);
    if (it.role == "node" || it.role == "server")
      refuse("it is of a " + it.role + ". Use a client's certificate.");
    return it;
  });
  auto secret = parse_key(key, passphrase);
  std::string derived(curve_key_bytes, '\0');
  crypto_scalarmult_base(raw(derived), raw(secret));
  if (derived != certificate.curve_key) refuse(key.name + " is not the key of " + own.name + ".");
  return {trust.server_keys, certificate.curve_key, std::move(secret), own.text, {}};
}

// Returns the next block with this label, and leaves in `rest` what follows it.
std::string take_block(std::string_view& rest, const std::string& label) {
  const auto last_line = "-----END " + label + "-----";
  const auto begin = rest.find("-----BEGIN " + label + "-----");
  const auto end = rest.find(last_line, begin);
  if (end == std::string_view::npos)
    refuse("it is damaged, or no bundle: a block " + label + " is missing. Copy it again.");
  const std::string block(rest.substr(begin, end + last_line.size() - begin));
  rest.remove_prefix(end + last_line.size());
  return block + "\n";
}

std::vector<std::string> parse_endpoints(const std::string& text) {
  constexpr auto label = "endpoints:"sv;
  std::vector<std::string> endpoints;
  std::istringstream lines(text);
  int count = 0;
  for (std::string line; std::getline(lines, line);) {
    if (!line.starts_with(label)) continue;
    if (++count > 1) refuse("it has more than one line `endpoints:`. Keep one.");
    std::ranges::replace(line, ',', ' ');
    std::istringstream addresses(line.substr(label.size()));
    for (std::string it; addresses >> it;) endpoints.push_back(it);
  }
  return endpoints;
}

}  // namespace

Trust read_trust(std::string_view text, std::int64_t now, const std::string& name) {
  return sound(name, [&] {
    const auto blocks = read_blocks(text);
    std::optional<std::string> authority;
    for (const auto& block : blocks) {
      if (block.label != "DKV AUTHORITY") continue;
      if (authority) refuse("it has more than one authority.");
      authority = parse_authority(block, now);
    }
    if (!authority) refuse("it has no block DKV AUTHORITY.");
    std::map<std::uint64_t, std::string, std::greater<>> keys;  // by serial
    for (const auto& block : blocks) {
      if (block.label != "DKV CERTIFICATE") continue;
      const auto it = parse_certificate(block, *authority);
      if (it.role == "server" && it.not_before <= now && now <= it.not_after)
        keys[it.serial] = it.curve_key;
    }
    if (keys.empty()) refuse("it has no server certificate that is valid now.");
    Trust trust{*authority, {}};
    for (const auto& [serial, key] : keys) trust.server_keys.push_back(key);
    return trust;
  });
}

Credentials read_credentials(const std::string& trust_path, const std::string& certificate_path,
                             const std::string& key_path, const std::string& passphrase,
                             std::int64_t now) {
  return check_all({trust_path, read_file(trust_path, trust_text_bytes_max)},
                   {certificate_path, read_file(certificate_path, certificate_text_bytes_max)},
                   {key_path, read_private_file(key_path, trust_text_bytes_max)}, passphrase, now);
}

bool is_bundle_text(const std::string& bundle) {
  return bundle.find("-----BEGIN ") != std::string::npos;
}

Credentials read_bundle(const std::string& bundle, const std::string& passphrase,
                        std::int64_t now) {
  const bool is_text = is_bundle_text(bundle);
  const auto text = is_text ? bundle : read_private_file(bundle, bundle_text_bytes_max);
  return sound(is_text ? "The bundle text" : bundle, [&] {
    std::string_view rest = text;
    const auto certificate = take_block(rest, "DKV CERTIFICATE");
    const auto key = take_block(rest, "DKV SECRET KEY");
    auto credentials = check_all({"its trust", std::string(rest)}, {"its certificate", certificate},
                                 {"its key", key}, passphrase, now);
    credentials.endpoints = parse_endpoints(text);
    return credentials;
  });
}

}  // namespace dkv
