// Parsing and validation of certificates, trust files, key files and bundles.
//
// Only data signed by the certificate authority (CA) is trusted. Comments in the files are ignored.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "dkv/errors.hpp"

namespace dkv {

struct CertificateAuthority {
  std::string key;
  std::int64_t not_before;  // Unix seconds
  std::int64_t not_after;   // Unix seconds
};

struct Credentials {
  bool pins(const std::string& server_key) const;
  // Checks the certificate that the node at `address` has presented on a connection with `key`.
  // Returns an error unless it is valid at the Unix time `now`.
  std::optional<Failure> verify_server(std::string_view text, const std::string& key,
                                       const std::string& address, std::int64_t now) const;

  std::vector<CertificateAuthority> authorities;
  std::vector<std::string> server_keys;  // The pinned keys, newest first; 32 bytes each.
  std::string public_key;                // 32 bytes
  std::string secret_key;                // 32 bytes
  std::string certificate;               // The certificate text that is sent to nodes.
  std::vector<std::string> endpoints;    // Empty unless read from a bundle.
};

// Reads and validates the three credential files. `now` is in Unix seconds. Throws Rejected with
// code `credentials` if a file is invalid.
Credentials read_credentials(const std::string& trust, const std::string& certificate,
                             const std::string& key, const std::string& passphrase,
                             std::int64_t now);

// Whether a bundle is given as its text, not as a path.
bool is_bundle_text(const std::string& bundle);

// Like `read_credentials`, from the path or the text of a bundle.
Credentials read_bundle(const std::string& bundle, const std::string& passphrase, std::int64_t now);

// The contents of a trust file: the CAs and the pinned server keys, whose dates do not matter.
struct Trust {
  std::vector<CertificateAuthority> authorities;
  std::vector<std::string> server_keys;
};
Trust read_trust(std::string_view text, const std::string& name = "the trust file");

}  // namespace dkv
