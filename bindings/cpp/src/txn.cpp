#include "dkv/txn.hpp"

#include <algorithm>
#include <format>

#include "results.hpp"
#include "wire.hpp"

namespace dkv {
namespace {

constexpr int depth_max = 16;

}  // namespace

Compare::Compare(const char* target, const char* relation,
                 const std::variant<std::int64_t, std::string>& operand, const Keys& keys) {
  Arguments parts{Text{target}, Text{relation}};
  std::visit([&](const auto& value) { parts.emplace_back(value); }, operand);
  if (const auto* range = std::get_if<Range>(&keys))
    parts.insert(parts.end(), {range->start, range->end});
  else
    parts.emplace_back(std::get<std::string>(keys));
  packed_ = pack(parts);
}

Compare Compare::operator&&(const Compare& other) const {
  auto both = *this;
  both.count_ += other.count_;
  both.packed_ += other.packed_;
  return both;
}

Do::Do(std::string packed, bool writes, Decoder decode)
    : packed_(std::move(packed)), writes_(writes), decode_(std::move(decode)) {}

// Constructs a write operation. All writes have an integer result.
Do::Do(std::string packed)
    : Do(std::move(packed), true, [](const msgpack::object& result, std::int64_t) {
        return Result(result.as<std::int64_t>());
      }) {}

Do Do::put(std::string key, std::string value, std::int64_t lease) {
  Arguments put{Text{"put"}, std::move(key), std::move(value)};
  if (lease) put.insert(put.end(), {nullptr, lease});
  return Do(pack(put));
}

Do Do::erase(std::string key) { return Do(pack({Text{"delete"}, std::move(key)})); }

Do Do::erase(Range range) {
  // A prefix of only 0xff bytes has no end, but reaches no other keys.
  if (range.end.empty() && (range.start.empty() || !prefix(range.start).end.empty()))
    throw Rejected(Failure::not_applied(
        "bad_request",
        "the range to erase lacks its end; set it, or pass `dkv::prefix(prefix)`. To delete all "
        "keys from the start onwards, use `Do::erase_from(start)`"));
  return Do(pack({Text{"delete_range"}, range.start, range.end}));
}

Do Do::erase_from(std::string start) {
  return Do(pack({Text{"delete_range"}, std::move(start), std::string()}));
}

Do Do::add(std::string key, std::int64_t by) { return Do(pack({Text{"add"}, std::move(key), by})); }

Do Do::lease_grant(std::int64_t lease, Milliseconds ttl) {
  return Do(pack({Text{"lease_grant"}, lease, ttl.count()}));
}

Do Do::lock_queue(std::string name, std::optional<std::int64_t> before) {
  return {pack({Text{"lock_queue"}, std::move(name), before.value_or(0)}), false,
          [before](const msgpack::object& result, std::int64_t) {
            const auto [length, first, predecessor] =
                elements<std::int64_t, std::int64_t, std::int64_t>(result);
            return Result(before ? predecessor : first);
          }};
}

Do Do::get(std::string key) {
  return {pack({Text{"get"}, key}), false, [key](const msgpack::object& result, std::int64_t) {
            return Result(read_get_result(key, result));
          }};
}

Do Do::list(Range range, int limit) {
  const bool full = true;
  return {pack({Text{"list"}, range.start, range.end, limit, nullptr, nullptr, nullptr, nullptr,
                nullptr, full}),
          false, [](const msgpack::object& result, std::int64_t revision) {
            return Result(read_page(result, revision));
          }};
}

Do Do::txn(Txn txn) {
  std::size_t count = 0;
  std::string compares;
  for (const auto& compare : txn.when) {
    count += compare.count_;
    compares += compare.packed_;
  }
  auto parts = pack_array(count, compares);
  bool writes = false;
  int depth = 1;
  const auto add_branch = [&](const std::vector<Do>& branch) {
    std::vector<Decoder> decoders;
    std::string operations;
    for (const auto& operation : branch) {
      operations += operation.packed_;
      writes = writes || operation.writes_;
      depth = std::max(depth, operation.depth_ + 1);
      decoders.push_back(operation.decode_);
    }
    parts += pack_array(branch.size(), operations);
    return decoders;
  };
  auto then = add_branch(txn.then);
  auto otherwise = add_branch(txn.otherwise);
  if (depth > depth_max)
    throw Rejected(Failure::not_applied(
        "txn_too_large", std::format("transaction is nested more than {} levels deep", depth_max)));
  auto decode = [then = std::move(then), otherwise = std::move(otherwise)](
                    const msgpack::object& result, std::int64_t revision) {
    const auto [succeeded, results] = elements<bool, std::vector<msgpack::object>>(result);
    const auto& decoders = succeeded ? then : otherwise;
    if (results.size() < decoders.size()) throw msgpack::type_error();
    TxnResult decoded{succeeded, {}, revision};
    for (std::size_t index = 0; index < decoders.size(); ++index)
      decoded.results.push_back(decoders[index](results[index], revision));
    return Result(std::move(decoded));
  };
  auto body = pack_array(3, parts);
  Do operation(pack({Text{"txn"}, body}), writes, std::move(decode));
  operation.body_ = std::move(body);
  operation.depth_ = depth;
  return operation;
}

}  // namespace dkv
