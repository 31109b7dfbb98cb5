// What a node's results and failures become for a program: items, listings and exceptions.
//
// The readers throw msgpack::type_error if a result has another form than the protocol's page says.
#pragma once

#include "dkv/client.hpp"

namespace dkv {

// Of an item of `list`, or an event: [key, value, key_revision, created, version, author, ...].
Item read_item(const msgpack::object& item);
// Of the result of `get`.
std::optional<Item> read_found(std::string key, const msgpack::object& result);
// Of the result of `list`.
Listing read_page(const msgpack::object& result, std::int64_t revision);

// The operation was executed, but its result cannot be read.
Failure bad_reply(Kind kind);
std::exception_ptr error_of(const Failure& failure);

}  // namespace dkv
