#include "dkv/client.hpp"

#include <set>

#include "engine.hpp"
#include "redaction.hpp"
#include "results.hpp"

namespace dkv {
namespace {

[[noreturn]] void bad_request(const std::string& message) {
  throw Rejected(Failure::not_applied("bad_request", message));
}

std::vector<std::string> endpoints_of(const Options& options,
                                      const std::optional<CredentialSource>& credentials) {
  auto endpoints = options.endpoints;
  if (endpoints.empty() && credentials) endpoints = credentials->current().endpoints;
  if (endpoints.empty())
    bad_request(std::string(options.bundle.empty() ? "no endpoints specified"
                                                   : "the bundle has no endpoints") +
                "; pass the address of at least one node as host:port");
  for (const auto& address : endpoints) {
    const auto colon = address.rfind(':');
    const auto port = colon == std::string::npos ? "" : address.substr(colon + 1);
    const auto host = address.substr(0, address.find(':'));  // a password may follow the colon
    if (colon == 0 || port.empty() || port.find_first_not_of("0123456789") != std::string::npos ||
        address.find_first_of("@ \n") != std::string::npos)
      bad_request("invalid endpoint starting with '" + redact(host) + "': expected host:port");
  }
  return endpoints;
}

std::optional<CredentialSource> credentials_of(const Options& options) {
  const int file_count =
      !options.trust.empty() + !options.certificate.empty() + !options.key.empty();
  const bool has_credentials = file_count > 0 || !options.bundle.empty();
  if (options.insecure) {
    if (has_credentials)
      bad_request("`insecure` cannot be combined with `bundle`, `trust`, `certificate` or `key`");
    return std::nullopt;
  }
  if (!has_credentials)
    bad_request(
        "missing or empty credentials; pass either `bundle`, or all of `trust`, `certificate` and "
        "`key`. For a cluster that runs with --insecure, set `insecure`");
  if (!options.bundle.empty()) {
    if (file_count > 0)
      bad_request("`bundle` cannot be combined with `trust`, `certificate` or `key`");
    return CredentialSource(options);
  }
  if (file_count < 3)
    bad_request("incomplete credentials; pass all of `trust`, `certificate` and `key`");
  return CredentialSource(options);
}

Kind kind_of(const std::string& name) {
  static const std::set<std::string> session_writes{
      "put", "delete", "delete_range", "compact",     "txn",
      "add", "copy",   "lease_grant",  "lease_revoke"};
  // `tail` is not retried like a read, because it is a long poll on one specific node.
  static const std::set<std::string> reads{
      "get",      "list",        "hash",      "snapshot",     "space",       "members",
      "status",   "member_list", "join_info", "open_session", "keep_alive",  "close_session",
      "read_txn", "watch",       "history",   "leases",       "lease_renew", "access"};
  if (name.starts_with("access_")) {
    return Kind::session_write;
  }
  return session_writes.contains(name) ? Kind::session_write
         : reads.contains(name)        ? Kind::read
                                       : Kind::sessionless_write;
}

Kind kind_of_write(bool session) { return session ? Kind::session_write : Kind::sessionless_write; }

// Appends optional arguments without trailing nils, because an older cluster rejects arguments that
// it does not know, even if they are nil.
Arguments with_optional(Arguments arguments, Arguments optional) {
  while (!optional.empty() && std::holds_alternative<std::nullptr_t>(optional.back()))
    optional.pop_back();
  std::ranges::move(optional, std::back_inserter(arguments));
  return arguments;
}

template <typename Value>
Argument if_set(Value value) {
  return value ? Argument(value) : nullptr;
}

Written read_written(const Response& response) { return {response.result.as<std::int64_t>()}; }

Deleted read_deleted(const Response& response) {
  const auto revision = response.result.as<std::int64_t>();
  return revision ? Deleted{1, revision} : Deleted{0, response.store_revision};
}

}  // namespace

Range key(std::string bytes) { return {bytes, bytes + '\0'}; }

Range prefix(std::string bytes) {
  auto end = bytes;
  while (end.ends_with('\xff')) end.pop_back();
  if (!end.empty()) ++end.back();
  return {std::move(bytes), std::move(end)};
}

Client::Client(const Options& options) : timeout_(options.timeout) {
  const auto credentials = credentials_of(options);
  engine_ = std::make_shared<Engine>(endpoints_of(options, credentials), credentials);
}

Client::~Client() {
  if (!engine_->is_forked())
    engine_->stop();
  else
    // Leak the engine on purpose: its thread and sockets belong to the parent process.
    new std::shared_ptr(engine_);
}

// Submits an operation, and converts its response with `decode`. If decoding fails, the operation
// has still been executed, so a write throws Uncertain instead of Rejected.
template <typename Value>
std::future<Value> Client::start(std::string name, Arguments arguments, const CallOptions& options,
                                 std::function<Value(const Response&)> decode) {
  if (engine_->is_engine_thread())
    bad_request("calling the client from a stop callback would deadlock; use another thread");
  std::promise<Value> promise;
  auto future = promise.get_future();
  const auto kind = options.kind.value_or(kind_of(name));
  auto on_complete = [promise = std::move(promise), kind,
                      decode = std::move(decode)](const Message::Outcome& outcome) mutable {
    if (const auto* failure = std::get_if<Failure>(&outcome))
      return promise.set_exception(to_exception(*failure));
    try {
      promise.set_value(decode(std::get<Response>(outcome)));
    } catch (const msgpack::type_error&) {
      promise.set_exception(to_exception(bad_reply(kind)));
    }
  };
  const auto timeout = options.timeout.value_or(timeout_);
  Message message(std::move(name), std::move(arguments), kind, deadline_after(timeout),
                  std::move(on_complete));
  message.timeout = timeout;
  engine_->submit(std::move(message));
  return future;
}

std::future<Response> Client::call_async(std::string name, Arguments arguments,
                                         CallOptions options) {
  const bool has_end =
      arguments.size() > 1 && !std::holds_alternative<std::nullptr_t>(arguments[1]);
  if (name == "delete_range" && !has_end)
    bad_request(
        "`delete_range` needs its end; pass \"\" to delete all keys from the start onwards");
  return start<Response>(std::move(name), std::move(arguments), options,
                         [](const Response& response) { return response; });
}

std::future<Written> Client::put_async(std::string key, std::string value, PutOptions options) {
  auto arguments = with_optional({std::move(key), std::move(value), options.expected.argument()},
                                 {if_set(options.lease), if_set(options.ignore_lease)});
  return start<Written>("put", std::move(arguments),
                        {options.timeout, kind_of_write(options.session)}, read_written);
}

std::future<Deleted> Client::erase_async(std::string key, EraseOptions options) {
  return start<Deleted>("delete", {std::move(key), options.expected.argument()},
                        {options.timeout, kind_of_write(options.session)}, read_deleted);
}

std::future<std::optional<Item>> Client::get_async(std::string key, ReadOptions options) {
  return start<std::optional<Item>>(
      "get", with_optional({key, options.serializable}, {if_set(options.revision)}),
      {options.timeout, Kind::read},
      [key](const Response& response) { return read_get_result(key, response.result); });
}

std::future<TxnResult> Client::txn_async(Txn txn, std::optional<Milliseconds> timeout) {
  const auto operation = Do::txn(std::move(txn));
  return start<TxnResult>(operation.writes_ ? "txn" : "read_txn", {operation.body_}, {timeout},
                          [decode = operation.decode_](const Response& response) {
                            using Any = msgpack::object;
                            const auto parts = elements<Any, Any, std::int64_t>(response.result);
                            return decode(response.result, std::get<2>(parts)).txn();
                          });
}

Listing Client::list(const Range& range, ListOptions options) {
  const auto decode = [](const Response& response) {
    return read_page(response.result, response.store_revision);
  };
  Listing listing{.token = options.token};
  do {
    auto arguments =
        with_optional({range.start, range.end, options.page_size, listing.token,
                       if_set(options.revision), options.keys_only, nullptr, options.serializable},
                      {if_set(options.full)});
    auto page =
        start<Listing>("list", std::move(arguments), {options.timeout, Kind::read}, decode).get();
    std::ranges::move(page.items, std::back_inserter(listing.items));
    listing.store_revision = page.store_revision;
    listing.token = std::move(page.token);
  } while (!listing.token.empty());
  return listing;
}

Response Client::call(std::string name, Arguments arguments, CallOptions options) {
  return call_async(std::move(name), std::move(arguments), options).get();
}

Written Client::put(std::string key, std::string value, PutOptions options) {
  return put_async(std::move(key), std::move(value), options).get();
}

std::optional<Item> Client::get(std::string key, ReadOptions options) {
  return get_async(std::move(key), options).get();
}

Deleted Client::erase(std::string key, EraseOptions options) {
  return erase_async(std::move(key), options).get();
}

TxnResult Client::txn(Txn txn, std::optional<Milliseconds> timeout) {
  return txn_async(std::move(txn), timeout).get();
}

}  // namespace dkv
