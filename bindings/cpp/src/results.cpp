#include "results.hpp"

namespace dkv {
namespace {

// Decodes [value, mod_revision, create_revision, version, author, timestamp, lease]. The last
// three fields are optional.
Item read_version(std::string key, std::span<const msgpack::object> parts) {
  if (parts.size() < 4) throw msgpack::type_error();
  const auto text = [&](std::size_t index) {
    return index < parts.size() && !parts[index].is_nil() ? parts[index].as<std::string>() : "";
  };
  const auto number = [&](std::size_t index) {
    return index < parts.size() ? parts[index].as<std::int64_t>() : 0;
  };
  return {std::move(key), text(0), number(1), number(2), number(3), text(4), number(6)};
}

std::span<const msgpack::object> parts_of(const msgpack::object& array) {
  if (array.type != msgpack::type::ARRAY) throw msgpack::type_error();
  return {array.via.array.ptr, array.via.array.size};
}

}  // namespace

Item read_item(const msgpack::object& item) {
  auto [key] = elements<std::string>(item);
  return read_version(std::move(key), parts_of(item).subspan(1));
}

std::optional<Item> read_get_result(std::string key, const msgpack::object& result) {
  if (result.is_nil()) return std::nullopt;
  return read_version(std::move(key), parts_of(result));
}

Listing read_page(const msgpack::object& result, std::int64_t revision) {
  auto [items, count, token] = elements<msgpack::object, std::int64_t, std::string>(result);
  Listing page{{}, revision, std::move(token)};
  for (const auto& item : parts_of(items)) page.items.push_back(read_item(item));
  return page;
}

Failure bad_reply(Kind kind) {
  return {.code = "bad_reply",
          .applied = kind == Kind::read ? "no" : "yes",
          .message = "cannot decode the node's response: unexpected result format"};
}

std::exception_ptr to_exception(const Failure& failure) {
  if (failure.applied != "no") return std::make_exception_ptr(Uncertain(failure));
  if (failure.code == "condition_failed") return std::make_exception_ptr(ConditionFailed(failure));
  if (failure.code == "compacted") return std::make_exception_ptr(Compacted(failure));
  return std::make_exception_ptr(Rejected(failure));
}

}  // namespace dkv
