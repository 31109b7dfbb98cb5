// Keys as the store has them, and ranges of them.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace dkv {

struct Item {
  std::string key;
  std::string value;
  std::int64_t key_revision = 0;
  std::int64_t created = 0;  // the revision at which the key was created
  std::int64_t version = 0;  // the number of puts since then, from 1
  std::string author = {};   // the certificate name that put it; in lists, ask for `full`
  std::int64_t lease = 0;    // 0: none
};

// The keys from `start` on that are before `end`; empty: no end.
struct Range {
  std::string start = {};
  std::string end = {};
};
// All keys that begin with these bytes.
Range prefix(std::string bytes);
// This key alone.
Range key(std::string bytes);

struct Listing {
  std::vector<Item> items = {};
  std::int64_t revision = 0;  // all of it is the store as of this revision
  // Empty, unless a list in a transaction has ended early. `ListOptions::token` continues it.
  std::string token = {};
};

}  // namespace dkv
