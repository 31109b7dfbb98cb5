#include "credential_source.hpp"

#include <sys/stat.h>

#include <ctime>
#include <filesystem>

namespace dkv {
namespace {

// Invalid files are read again after this delay even if they are unchanged, because the certificate
// may have become valid. Decrypting a key is too slow to repeat for every rejected request.
constexpr Milliseconds reload_retry{1000};

Credentials load_credentials(const Options& options) {
  const std::int64_t now = std::time(nullptr);
  if (!options.bundle.empty()) return read_bundle(options.bundle, options.passphrase, now);
  return read_credentials(options.trust, options.certificate, options.key, options.passphrase, now);
}

}  // namespace

CredentialSource::CredentialSource(const Options& options) : options_(options) {
  for (auto* path : {&options_.bundle, &options_.trust, &options_.certificate, &options_.key}) {
    if (path->empty() || is_bundle_text(*path)) continue;
    std::error_code ignored;                            // loading reports an unusable path
    *path = std::filesystem::absolute(*path, ignored);  // the program may change its directory
    paths_.push_back(*path);
  }
  versions_ = versions();
  current_ = load_credentials(options);
}

bool CredentialSource::reload(TimePoint now) {
  const auto found = versions();
  if (found.empty() || (found == versions_ && now < retry_at_)) return false;
  versions_ = found;
  try {
    current_ = load_credentials(options_);
  } catch (const Rejected&) {
    retry_at_ = now + reload_retry;
    return false;
  }
  retry_at_ = TimePoint::max();
  return true;
}

std::vector<CredentialSource::FileVersion> CredentialSource::versions() const {
  std::vector<FileVersion> found;
  for (const auto& path : paths_) {
    struct stat status{};
    if (stat(path.c_str(), &status) != 0 || !S_ISREG(status.st_mode)) return {};
    found.push_back({status.st_ino, status.st_size, status.st_ctim.tv_sec, status.st_ctim.tv_nsec});
  }
  return found;
}

}  // namespace dkv
