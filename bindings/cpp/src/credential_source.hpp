// A client's current credentials, and the files from which they are reloaded.
#pragma once

#include "credentials.hpp"
#include "message.hpp"

namespace dkv {

class CredentialSource {
 public:
  // Reads the bundle or the three files of `options`. Throws Rejected if they are invalid.
  explicit CredentialSource(const Options& options);

  // Returns the last valid credentials. The reference stays valid across reloads.
  const Credentials& current() const { return current_; }
  // Reads the files if they have changed. Returns whether `current` is new.
  bool reload(TimePoint now);

 private:
  struct FileVersion {
    std::uint64_t inode;
    std::int64_t size;
    std::int64_t changed_s;
    std::int64_t changed_ns;
    bool operator==(const FileVersion&) const = default;
  };

  // Returns an empty list if a file is missing or is not a regular file (reading a pipe would
  // block).
  std::vector<FileVersion> versions() const;

  Options options_;
  std::vector<std::string> paths_;
  std::vector<FileVersion> versions_;
  TimePoint retry_at_ = TimePoint::max();
  Credentials current_;
};

}  // namespace dkv
