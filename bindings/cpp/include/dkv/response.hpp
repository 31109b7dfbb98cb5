// A node's response to an operation, and helpers to decode it.
//
// Results are msgpack values, as documented in docs/protocol.md. Newer nodes may append array
// elements and add map keys, so both helpers ignore extra data.
#pragma once

#ifndef MSGPACK_NO_BOOST
#define MSGPACK_NO_BOOST
#endif
#include <algorithm>
#include <cstdint>
#include <memory>
#include <msgpack.hpp>
#include <optional>
#include <span>
#include <string_view>
#include <tuple>

namespace dkv {

/// The undecoded response to one operation.
struct Response {
  msgpack::object result = {};  ///< Convert it with, for example, `result.as<std::int64_t>()`.
  /// The store's revision at the time of the response, which may include later writes.
  std::int64_t store_revision = 0;
  /// For a serializable read, the time since the node last had contact with a leader.
  std::optional<std::int64_t> lag_ms = {};
  std::shared_ptr<const void> memory = {};  ///< Owns the buffer that `result` points into.
};

/// Decodes the leading elements of an array.
/// @param array A msgpack array.
/// @return One value for each of `Types`.
/// @throws msgpack::type_error If the array is too short or an element has the wrong type.
template <typename... Types>
std::tuple<Types...> elements(const msgpack::object& array) {
  if (array.type != msgpack::type::ARRAY || array.via.array.size < sizeof...(Types))
    throw msgpack::type_error();
  std::tuple<Types...> values;
  array.convert(values);
  return values;
}

/// Looks up a key in a map.
/// @param map A msgpack map.
/// @param key The key to look up.
/// @return The value, or std::nullopt if it is missing, nil or of another type.
template <typename Type>
std::optional<Type> field(const msgpack::object& map, std::string_view key) {
  if (map.type != msgpack::type::MAP) return std::nullopt;
  for (const msgpack::object_kv& pair : std::span(map.via.map.ptr, map.via.map.size)) {
    if (pair.key.type != msgpack::type::STR || pair.key.as<std::string_view>() != key) continue;
    try {
      return pair.val.as<Type>();
    } catch (const msgpack::type_error&) {
      return std::nullopt;
    }
  }
  return std::nullopt;
}

}  // namespace dkv
