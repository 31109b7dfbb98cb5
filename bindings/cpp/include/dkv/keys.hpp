// Key-value items, key ranges, and the results of reads and writes.
//
// Results may gain fields, so read them by name and not with structured bindings.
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

/// The result of a put.
struct Written {
  /// The revision of this put. Use it for `expected`, or to watch later changes.
  std::int64_t mod_revision = 0;
};

/// The result of a delete. It is false if the key did not exist.
struct Deleted {
  std::int64_t count = 0;  ///< The number of deleted keys.
  /// The revision of the deletion, or the current revision if there was none.
  std::int64_t store_revision = 0;

  explicit operator bool() const noexcept { return count > 0; }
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
  std::int64_t store_revision = 0;  ///< The revision at which all items were read.
  /// Set if a list inside a transaction was truncated. Pass it as `ListOptions::token` to continue.
  std::string token = {};
};

}  // namespace dkv
