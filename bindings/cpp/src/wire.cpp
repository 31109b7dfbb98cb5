#include "wire.hpp"

namespace dkv {
namespace {

constexpr int protocol = 3;

using Packer = msgpack::packer<msgpack::sbuffer>;

struct PackArgument {
  Packer& out;

  void operator()(std::nullptr_t) const { out.pack_nil(); }
  void operator()(bool value) const { out.pack(value); }
  void operator()(std::int64_t value) const { out.pack(value); }
  void operator()(const Text& value) const { out.pack(value.text); }
  void operator()(const std::string& value) const {
    out.pack_bin(static_cast<std::uint32_t>(value.size()));
    out.pack_bin_body(value.data(), static_cast<std::uint32_t>(value.size()));
  }
};

Failure read_failure(const msgpack::object& error) {
  const auto text = [&](const char* key) { return field<std::string>(error, key).value_or(""); };
  Failure failure{text("code"),   text("applied"), text("retry"),
                  text("leader"), text("message"), field<std::int64_t>(error, "mod_revision")};
  failure.txn_index = field<std::int64_t>(error, "txn_index");
  failure.oldest_revision = field<std::int64_t>(error, "oldest_revision");
  if (failure.applied != "no" && failure.applied != "yes") failure.applied = "unknown";
  return failure;
}

Reply read_reply(const msgpack::object& packed, const std::shared_ptr<const void>& memory) {
  using Objects = std::vector<msgpack::object>;
  const auto [id, index, errors, revision, results] =
      elements<std::uint64_t, std::size_t, std::optional<Objects>, std::int64_t, Objects>(packed);
  const auto& fields = packed.via.array;
  std::optional<std::int64_t> lag_ms;
  if (fields.size > 5 && fields.ptr[5].type == msgpack::type::POSITIVE_INTEGER)
    lag_ms = fields.ptr[5].as<std::int64_t>();
  Reply reply{id, index, {}, {}};
  for (const auto& error : errors.value_or(Objects()))
    reply.errors.push_back({field<std::size_t>(error, "op_index"), read_failure(error)});
  for (const auto& result : results) reply.responses.push_back({result, revision, lag_ms, memory});
  return reply;
}

}  // namespace

std::string pack(const Arguments& array) {
  msgpack::sbuffer packed;
  Packer out(packed);
  out.pack_array(static_cast<std::uint32_t>(array.size()));
  for (const auto& element : array) std::visit(PackArgument{out}, element);
  return {packed.data(), packed.size()};
}

std::string pack_array(std::size_t count, std::string_view elements) {
  msgpack::sbuffer packed;
  Packer(packed).pack_array(static_cast<std::uint32_t>(count));
  return std::string(packed.data(), packed.size()).append(elements);
}

std::string pack_message(const Header& header, std::size_t count, std::string_view operations) {
  msgpack::sbuffer packed;
  Packer out(packed);
  out.pack_array(7);
  out.pack(protocol);
  out.pack(header.id);
  for (const auto number :
       {header.session, header.first_sequence, header.lowest_unacked, header.ttl_ms})
    out.pack(number);
  return std::string(packed.data(), packed.size()) + pack_array(count, operations);
}

std::vector<Reply> read_replies(std::string_view frame) {
  std::vector<Reply> replies;
  try {
    const msgpack::unpack_limit limits(1 << 17, 1 << 16, 1 << 26, 1 << 26, 0, 16);
    auto handle = msgpack::unpack(frame.data(), frame.size(), nullptr, nullptr, limits);
    const std::shared_ptr<const void> memory = std::move(handle.zone());
    const auto all = handle->as<std::vector<msgpack::object>>();
    if (all.empty() || all[0].as<int>() != protocol) return replies;
    for (std::size_t index = 1; index < all.size(); ++index) {
      try {
        replies.push_back(read_reply(all[index], memory));
      } catch (const msgpack::type_error&) {
        // Skip a reply in an unknown format. It may come from a newer version.
      }
    }
  } catch (const std::exception&) {
    // Ignore a frame that is not valid in the dkv protocol.
  }
  return replies;
}

}  // namespace dkv
