// Certificates, the trust file, key files and bundles: what a client shows, and whom it believes.
//
// Owns the reading and checking of these files. It never opens a socket, and believes nothing that
// is not signed by the authority: the comments of a file are for people.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

namespace dkv {

struct Credentials {
  std::vector<std::string> server_keys;  // valid now, newest first; 32 bytes each
  std::string public_key;                // 32 bytes
  std::string secret_key;                // 32 bytes
  std::string certificate;               // its text, as `present` wants it
  std::vector<std::string> endpoints;    // those that a bundle names
};

// The three files of a client, all checked. `now` in Unix seconds. Throws Rejected (code
// `credentials`).
Credentials read_credentials(const std::string& trust, const std::string& certificate,
                             const std::string& key, const std::string& passphrase,
                             std::int64_t now);

// Whether a bundle is given as its text, not as a path.
bool is_bundle_text(const std::string& bundle);

// Like `read_credentials`, from the path or the text of a bundle.
Credentials read_bundle(const std::string& bundle, const std::string& passphrase, std::int64_t now);

// The authority's public key and the Curve keys of its servers, from the trust file's text.
struct Trust {
  std::string authority;
  std::vector<std::string> server_keys;
};
Trust read_trust(std::string_view text, std::int64_t now,
                 const std::string& name = "The trust file");

}  // namespace dkv
