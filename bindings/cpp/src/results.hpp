// Converts protocol results and failures into items, listings and exceptions.
//
// The `read_` functions throw msgpack::type_error if a result does not match docs/protocol.md.
#pragma once

#include "dkv/client.hpp"

namespace dkv {

// Decodes a list item or watch event: [key, value, mod_revision, create_revision, version, ...].
Item read_item(const msgpack::object& item);
// Decodes the result of `get`.
std::optional<Item> read_get_result(std::string key, const msgpack::object& result);
// Decodes the result of `list`.
Listing read_page(const msgpack::object& result, std::int64_t revision);

// Returns the failure for an operation that was executed but whose result cannot be decoded.
Failure bad_reply(Kind kind);
std::exception_ptr to_exception(const Failure& failure);

}  // namespace dkv
