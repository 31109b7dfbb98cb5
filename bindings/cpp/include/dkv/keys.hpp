// Key-value items and key ranges.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace dkv {

/// A key with its value and metadata. `mod_revision` is the revision of the last put.
struct Item {
  std::string key;
  std::string value;
  std::int64_t mod_revision = 0;
  std::int64_t create_revision = 0;  ///< The revision at which the key was created.
  std::int64_t version = 0;  ///< The number of puts since creation, starting at 1.
  /// The certificate name of the last writer. Lists need `ListOptions::full` to include it.
  std::string author = {};
  std::int64_t lease = 0;  ///< The lease ID, or 0 if the key has no lease.
};

/// The half-open key range [start, end). An empty `end` means no upper bound.
struct Range {
  std::string start = {};
  std::string end = {};
};
/// Returns the range of all keys that start with `bytes`.
Range prefix(std::string bytes);
/// Returns the range that contains only the key `bytes`.
Range key(std::string bytes);

/// The result of reading a range.
struct Listing {
  std::vector<Item> items = {};
  std::int64_t revision = 0;  ///< The revision at which all items were read.
  /// Set if a list inside a transaction was truncated. Pass it as `ListOptions::token` to continue.
  std::string token = {};
};

}  // namespace dkv
