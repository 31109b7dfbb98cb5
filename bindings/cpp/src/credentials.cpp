#include "credentials.hpp"

#include <sodium.h>
#include <sys/stat.h>

#include <algorithm>
#include <cctype>
#include <cerrno>
#include <ctime>
#include <format>
#include <fstream>
#include <map>
#include <sstream>
#include <system_error>

#include "dkv/errors.hpp"
#include "dkv/response.hpp"
#include "redaction.hpp"

namespace dkv {
namespace {

using namespace std::string_view_literals;

constexpr std::size_t signature_bytes = 64;
constexpr std::size_t curve_key_bytes = 32;
constexpr std::size_t certificate_text_bytes_max = 4096;
constexpr std::size_t trust_text_bytes_max = 64 * 1024;
constexpr std::size_t bundle_text_bytes_max = 64 * 1024;

[[noreturn]] void reject(const std::string& message) {
  throw Rejected(Failure::not_applied("credentials", message));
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
  std::string curve_key;
  std::string role;
  std::int64_t not_before;  // Unix seconds
  std::int64_t not_after;   // Unix seconds
  std::uint64_t serial;
  CertificateAuthority issuer;
};

std::string decode_base64(std::string_view text) {
  std::string bytes(text.size(), '\0');
  std::size_t length = 0;
  const char* end = nullptr;
  const int failed = sodium_base642bin(raw(bytes), bytes.size(), text.data(), text.size(),
                                       " \t\r\n", &length, &end, sodium_base64_VARIANT_ORIGINAL);
  if (failed != 0 || end != text.data() + text.size()) reject("invalid base64 data");
  bytes.resize(length);
  return bytes;
}

std::vector<Block> read_blocks(std::string_view text) {
  constexpr std::string_view begin = "-----BEGIN ";
  constexpr std::string_view dashes = "-----";
  std::vector<Block> blocks;
  for (std::size_t offset = 0; (offset = text.find(begin, offset)) != std::string_view::npos;) {
    const auto label_start = offset + begin.size();
    const auto label_end = text.find(dashes, label_start);
    if (label_end == std::string_view::npos) reject("file is truncated: incomplete BEGIN line");
    const std::string label(text.substr(label_start, label_end - label_start));
    const auto body_start = label_end + dashes.size();
    const auto body_end = text.find("-----END " + label + "-----", body_start);
    if (body_end == std::string_view::npos) reject("file is truncated: missing END line");
    blocks.push_back({label, decode_base64(text.substr(body_start, body_end - body_start))});
    offset = body_end + 1;
  }
  return blocks;
}

Block read_single_block(std::string_view text, const std::string& label) {
  auto blocks = read_blocks(text);
  if (blocks.size() != 1 || blocks[0].label != label)
    reject("expected exactly one " + label + " block and no other blocks");
  return std::move(blocks[0]);
}

// Decodes a msgpack array whose first element must be the format version.
template <typename... Types>
std::tuple<int, Types...> unpack(std::string_view body, int version = 1) {
  const auto handle = msgpack::unpack(body.data(), body.size());
  const auto values = elements<int, Types...>(*handle);
  if (std::get<0>(values) != version) throw msgpack::type_error();
  return values;
}

// Returns the signed data, which follows the signature.
std::string_view body_of(const Block& block) {
  if (block.bytes.size() <= signature_bytes) reject(block.label + " block is truncated");
  return std::string_view(block.bytes).substr(signature_bytes);
}

// Returns the one of `authorities` that has signed `purpose` followed by the block's body.
CertificateAuthority find_signer(const Block& block, std::string_view purpose,
                                 const std::vector<CertificateAuthority>& authorities) {
  const auto message = std::string(purpose).append(body_of(block));
  for (const auto& authority : authorities)
    if (authority.key.size() == crypto_sign_PUBLICKEYBYTES &&
        crypto_sign_verify_detached(raw(block.bytes), raw(message), message.size(),
                                    raw(authority.key)) == 0)
      return authority;
  reject("certificate is not signed by the trusted CA; "
         "it belongs to another cluster or has been modified");
}

std::string format_date(std::time_t time) {
  std::tm utc{};
  gmtime_r(&time, &utc);
  char text[32];
  return {text, std::strftime(text, sizeof text, "%Y-%m-%d", &utc)};
}

void check_period(const std::string& subject, std::int64_t not_before, std::int64_t not_after,
                  std::int64_t now, const std::string& remedy) {
  if (now < not_before)
    reject(subject + " is not valid before " + format_date(not_before) +
           "; check the system clock");
  if (now > not_after) reject(subject + " expired on " + format_date(not_after) + "; " + remedy);
}

void check_validity(const Certificate& certificate, std::int64_t now, const std::string& remedy) {
  check_period("CA certificate", certificate.issuer.not_before, certificate.issuer.not_after, now,
               "ask the cluster's administrator for new credentials");
  check_period("certificate", certificate.not_before, certificate.not_after, now, remedy);
}

Certificate parse_certificate(const Block& block,
                              const std::vector<CertificateAuthority>& authorities) {
  const auto issuer = find_signer(block, "dkv certificate 2\0"sv, authorities);
  const auto [version, name, curve_key, role, not_before, not_after, serial] =
      unpack<std::string, std::string, std::string, std::int64_t, std::int64_t, std::uint64_t>(
          body_of(block), 2);
  if (curve_key.size() != curve_key_bytes) throw msgpack::type_error();
  return {curve_key, role, not_before, not_after, serial, issuer};
}

// Parses a CA block, which is self-signed.
CertificateAuthority parse_authority(const Block& block) {
  const auto [version, key, not_before, not_after] =
      unpack<std::string, std::int64_t, std::int64_t>(body_of(block));
  return find_signer(block, "dkv authority 1\0"sv, {{key, not_before, not_after}});
}

// Runs a parser on untrusted input, and converts any exception into Rejected naming `subject`.
template <typename Read>
auto with_error_context(const std::string& subject, Read read) {
  try {
    return read();
  } catch (const Rejected& error) {
    reject(subject + ": " + error.failure().message);
  } catch (const std::exception&) {
    reject(subject + " is corrupt; replace it with a fresh copy");
  }
}

// Drops a byte order mark, and rejects UTF-16, which is full of null bytes.
std::string decode_text(std::string_view bytes, const std::string& name) {
  constexpr auto byte_order_mark = "\xef\xbb\xbf"sv;
  if (bytes.contains('\0'))
    reject(name + " is not UTF-8 text; convert it to UTF-8 if it is in another encoding, such as "
                  "the UTF-16 of Windows PowerShell's `>`");
  if (bytes.starts_with(byte_order_mark)) bytes.remove_prefix(byte_order_mark.size());
  return std::string(bytes);
}

std::string quote_for_shell(const std::string& path) {
  const auto is_safe = [](unsigned char byte) {
    return std::isalnum(byte) || "/._-"sv.contains(byte);
  };
  if (std::ranges::all_of(path, is_safe)) return path;
  std::string quoted = "'";
  for (const char byte : path) quoted += byte == '\'' ? "'\\''" : std::string(1, byte);
  return quoted + "'";
}

std::string read_file(const std::string& path, std::size_t bytes_max) {
  std::ifstream file(path, std::ios::binary);
  // Opening a pipe waits for its writer, so a signal can interrupt it.
  while (!file && errno == EINTR) file.open(path, std::ios::binary);
  std::string bytes(bytes_max + 1, '\0');
  file.read(bytes.data(), static_cast<std::streamsize>(bytes.size()));
  if (!file.is_open() || file.bad()) {
    const auto reason = std::generic_category().message(errno);
    reject("cannot read " + redact(path) + ": " + reason);
  }
  bytes.resize(static_cast<std::size_t>(file.gcount()));
  if (bytes.size() > bytes_max)
    reject(std::format("{} is too large (over {} bytes); check that it is the right file", path,
                       bytes_max));
  return decode_text(bytes, path);
}

std::string decrypt_key(const std::string& key_data, const std::string& salt, std::uint64_t ops,
                        std::uint64_t memory, const std::string& passphrase) {
  constexpr std::size_t overhead = crypto_secretbox_NONCEBYTES + crypto_secretbox_MACBYTES;
  if (passphrase.empty()) reject("private key is encrypted, but no passphrase was provided");
  if (salt.size() != crypto_pwhash_SALTBYTES || key_data.size() != overhead + curve_key_bytes)
    throw msgpack::type_error();
  unsigned char derived[crypto_secretbox_KEYBYTES];
  if (crypto_pwhash(derived, sizeof derived, passphrase.data(), passphrase.size(), raw(salt), ops,
                    memory, crypto_pwhash_ALG_ARGON2ID13) != 0)
    reject("not enough memory to decrypt the private key");
  std::string key(curve_key_bytes, '\0');
  const int failed = crypto_secretbox_open_easy(
      raw(key), raw(key_data) + crypto_secretbox_NONCEBYTES,
      key_data.size() - crypto_secretbox_NONCEBYTES, raw(key_data), derived);
  sodium_memzero(derived, sizeof derived);
  if (failed != 0) reject("cannot decrypt the private key: wrong passphrase");
  return key;
}

// Reads a file that only its owner may access. A root-owned file may also be group-readable,
// because that is how container orchestrators mount secrets.
std::string read_private_file(const std::string& path, std::size_t bytes_max) {
  struct stat status{};
  if (stat(path.c_str(), &status) == 0 && (status.st_mode & (status.st_uid == 0 ? 037 : 077)) != 0)
    reject(path + " contains a private key but is accessible to other users; run `chmod 600 " +
           quote_for_shell(path) + "`");
  return read_file(path, bytes_max);
}

// The contents of a file or bundle section, with the name to use in error messages.
struct Source {
  std::string name;
  std::string text;
};

std::string parse_key(const Source& source, const std::string& passphrase) {
  return with_error_context(source.name, [&] {
    const auto block = read_single_block(source.text, "DKV SECRET KEY");
    const auto [version, kind, ops, memory, salt, key_data] =
        unpack<std::string, std::uint64_t, std::uint64_t, std::string, std::string>(block.bytes);
    if (kind != "curve")
      reject("wrong type of private key; use the key that was issued with the client certificate");
    const auto key = ops == 0 ? key_data : decrypt_key(key_data, salt, ops, memory, passphrase);
    if (key.size() != curve_key_bytes) throw msgpack::type_error();
    return key;
  });
}

Credentials parse_credentials(const Source& trust_source, const Source& certificate_source,
                              const Source& key, const std::string& passphrase, std::int64_t now) {
  if (sodium_init() < 0) reject("cannot initialise libsodium");
  const auto trust = read_trust(trust_source.text, trust_source.name);
  const auto certificate = with_error_context(certificate_source.name, [&] {
    const auto parsed = parse_certificate(
        read_single_block(certificate_source.text, "DKV CERTIFICATE"), trust.authorities);
    check_validity(parsed, now, "renew it with `dkvctl certs renew NAME` and replace this file");
    if (parsed.role == "node" || parsed.role == "server")
      reject("certificate has role " + parsed.role + ", expected a client certificate");
    return parsed;
  });
  auto secret = parse_key(key, passphrase);
  std::string derived(curve_key_bytes, '\0');
  crypto_scalarmult_base(raw(derived), raw(secret));
  if (derived != certificate.curve_key)
    reject(key.name + ": private key does not match the certificate in " + certificate_source.name);
  return {trust.authorities, trust.server_keys, certificate.curve_key, std::move(secret),
          certificate_source.text, {}};
}

// Returns the next block with this label, and advances `rest` past it.
std::string take_block(std::string_view& rest, const std::string& label) {
  const auto last_line = "-----END " + label + "-----";
  const auto begin = rest.find("-----BEGIN " + label + "-----");
  const auto end = rest.find(last_line, begin);
  if (end == std::string_view::npos)
    reject("not a valid bundle (the " + label +
           " block is missing); create one with `dkvctl certs client NAME --bundle FILE`");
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
    line.erase(0, line.find_first_not_of(" \t"));
    if (!line.starts_with(label)) continue;
    if (++count > 1)
      reject("multiple `endpoints:` lines; list all endpoints on one line, separated by commas");
    std::ranges::replace(line, ',', ' ');
    std::istringstream addresses(line.substr(label.size()));
    for (std::string address; addresses >> address;) endpoints.push_back(address);
  }
  return endpoints;
}

}  // namespace

bool Credentials::pins(const std::string& server_key) const {
  return std::ranges::find(server_keys, server_key) != server_keys.end();
}

std::optional<Failure> Credentials::verify_server(std::string_view text, const std::string& key,
                                                  const std::string& address,
                                                  std::int64_t now) const {
  const char* code = "certificate_refused";
  try {
    with_error_context("server certificate of " + address, [&] {
      const auto server =
          parse_certificate(read_single_block(text, "DKV CERTIFICATE"), authorities);
      if (server.role != "server" || server.curve_key != key)
        reject("not issued for the node's server key; check the node's files");
      code = "certificate_expired";
      // The real time cannot be earlier than the time of issue, whatever the local clock says.
      check_validity(server, std::max<std::int64_t>(now, server.serial / 1000),
                     "run `dkvctl certs renew` and update the node's files");
    });
  } catch (const Rejected& error) {
    return Failure::not_applied(code, error.failure().message);
  }
  return std::nullopt;
}

Trust read_trust(std::string_view text, const std::string& name) {
  return with_error_context(name, [&] {
    const auto blocks = read_blocks(text);
    Trust trust;
    for (const auto& block : blocks)
      if (block.label == "DKV AUTHORITY") trust.authorities.push_back(parse_authority(block));
    if (trust.authorities.empty()) reject("the CA certificate (DKV AUTHORITY block) is missing");
    std::multimap<std::uint64_t, std::string, std::greater<>> keys;  // by serial
    for (const auto& block : blocks) {
      if (block.label != "DKV CERTIFICATE") continue;
      const auto certificate = parse_certificate(block, trust.authorities);
      if (certificate.role == "server") keys.emplace(certificate.serial, certificate.curve_key);
    }
    if (keys.empty())
      reject("server certificate is missing; "
             "run `dkvctl certs server`, then distribute the new trust file or bundle");
    for (const auto& [serial, key] : keys) trust.server_keys.push_back(key);
    return trust;
  });
}

Credentials read_credentials(const std::string& trust_path, const std::string& certificate_path,
                             const std::string& key_path, const std::string& passphrase,
                             std::int64_t now) {
  return parse_credentials(
      {trust_path, read_file(trust_path, trust_text_bytes_max)},
      {certificate_path, read_file(certificate_path, certificate_text_bytes_max)},
      {key_path, read_private_file(key_path, trust_text_bytes_max)}, passphrase, now);
}

bool is_bundle_text(const std::string& bundle) {
  // Text in UTF-16 has null bytes, which no path has.
  return bundle.contains("-----BEGIN ") || bundle.contains('\0');
}

Credentials read_bundle(const std::string& bundle, const std::string& passphrase,
                        std::int64_t now) {
  const bool is_text = is_bundle_text(bundle);
  const std::string name = is_text ? "the bundle text" : bundle;
  const auto text =
      is_text ? decode_text(bundle, name) : read_private_file(bundle, bundle_text_bytes_max);
  std::string_view rest = text;
  const auto take = [&](const std::string& label) {
    return Source{name, with_error_context(name, [&] { return take_block(rest, label); })};
  };
  const auto certificate = take("DKV CERTIFICATE");
  const auto key = take("DKV SECRET KEY");
  const Source trust{name, std::string(rest)};
  auto credentials = parse_credentials(trust, certificate, key, passphrase, now);
  credentials.endpoints = with_error_context(name, [&] { return parse_endpoints(text); });
  return credentials;
}

}  // namespace dkv
