// Frames: packs the messages of a client, and reads the replies of a node.
//
// It trusts nothing that it reads: what does not have the form of a reply is left out.
#pragma once

#include <string>
#include <vector>

#include "dkv/client.hpp"

namespace dkv {

// An array: an operation is its name, then its arguments.
std::string pack(const Arguments& array);

// An array of `count` elements that are packed already.
std::string pack_array(std::size_t count, std::string_view elements);

struct Heading {
  std::uint64_t id = 0;
  std::int64_t session = 0, first = 0, lowest = 0, ttl_ms = 0;
};
// `operations` are `count` packed ones.
std::string pack_message(const Heading& heading, std::size_t count, std::string_view operations);

// The answer to some operations of a message, from `place` on.
struct Reply {
  struct Error {
    std::optional<std::size_t> place;  // none: the whole message was refused
    Failure failure;
  };

  std::uint64_t id = 0;
  std::size_t place = 0;
  std::vector<Error> errors;
  std::vector<Answer> answers;
};
std::vector<Reply> read_replies(std::string_view frame);

}  // namespace dkv
