// Encodes request frames and decodes reply frames. Malformed replies are dropped.
#pragma once

#include <string>
#include <vector>

#include "dkv/client.hpp"

namespace dkv {

// Encodes an array. An operation is an array of its name followed by its arguments.
std::string pack(const Arguments& array);

// Prepends an array header to `count` already encoded elements.
std::string pack_array(std::size_t count, std::string_view elements);

struct Header {
  std::uint64_t id = 0;
  std::int64_t session = 0;
  std::int64_t first_sequence = 0;
  std::int64_t lowest_unacked = 0;
  std::int64_t ttl_ms = 0;
};
// Encodes a request frame. `operations` holds `count` already encoded operations.
std::string pack_message(const Header& header, std::size_t count, std::string_view operations);

// The results of consecutive operations of request `id`, starting at operation `index`.
struct Reply {
  struct Error {
    // The failed operation, or empty if the whole message failed.
    std::optional<std::size_t> index;
    Failure failure;
  };

  std::uint64_t id = 0;
  std::size_t index = 0;
  std::vector<Error> errors;
  std::vector<Response> responses;

  // Whether this is a progress notice, which only says that the request is still pending.
  bool is_notice() const { return errors.empty() && responses.empty(); }
};
std::vector<Reply> read_replies(std::string_view frame);

}  // namespace dkv
