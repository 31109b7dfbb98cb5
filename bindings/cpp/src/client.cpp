#include "dkv/client.hpp"

#include <ctime>
#include <set>

#include "engine.hpp"

namespace dkv {
namespace {

[[noreturn]] void refuse(const std::string& words) {
  throw Rejected({.code = "bad_request", .words = words});
}

std::vector<std::string> endpoints_of(const Options& options,
                                      const std::optional<Credentials>& credentials) {
  const auto endpoints =
      options.endpoints.empty() && credentials ? credentials->endpoints : options.endpoints;
  if (endpoints.empty())
    refuse((options.bundle.empty() ? "" : options.bundle + " has no endpoints. ") +
           "Name at least one node, as host:port.");
  for (const auto& address : endpoints) {
    const auto colon = address.rfind(':');
    const auto port = colon == std::string::npos ? "" : address.substr(colon + 1);
    if (colon == 0 || port.empty() || port.find_first_not_of("0123456789") != std::string::npos)
      refuse("'" + address + "' is no address. Write host:port.");
  }
  return endpoints;
}

std::optional<Credentials> credentials_of(const Options& options) {
  const int given = !options.trust.empty() + !options.certificate.empty() + !options.key.empty();
  const std::int64_t now = std::time(nullptr);
  if (!options.bundle.empty()) {
    if (given > 0) refuse("Give either a bundle, or trust, certificate and key.");
    return read_bundle(options.bundle, options.passphrase, now);
  }
  if (given == 0) return std::nullopt;
  if (given < 3) refuse("Give all of trust, certificate and key, or none of them.");
  return read_credentials(options.trust, options.certificate, options.key, options.passphrase, now);
}

Kind kind_of(const std::string& name) {
  static const std::set<std::string> numbered{
      "put",           "delete",        "delete_range",   "compact",      "txn",
      "add",           "copy",          "grant",          "revoke",       "access_grant",
      "access_remove", "access_forget", "access_require", "access_revoke"};
  // `tail` is none of them: it may wait for long, at one node.
  static const std::set<std::string> reads{
      "get",    "list",        "hash",      "snapshot",     "space",      "members",
      "status", "member_list", "introduce", "open_session", "keep_alive", "close_session",
      "read",   "watch",       "history",   "leases",       "renew",      "access"};
  return numbered.contains(name) ? Kind::numbered
         : reads.contains(name)  ? Kind::read
                                 : Kind::change;
}

std::exception_ptr error_of(const Failure& failure) {
  if (failure.applied != "no") return std::make_exception_ptr(Uncertain(failure));
  if (failure.code == "condition_failed") return std::make_exception_ptr(ConditionFailed(failure));
  return std::make_exception_ptr(Rejected(failure));
}

CallOptions call_options(const WriteOptions& options) {
  return {options.timeout, options.session ? Kind::numbered : Kind::change};
}

Argument or_default(const std::optional<std::int64_t>& value) {
  return value ? Argument(*value) : nullptr;
}

std::int64_t read_revision(const Answer& answer) { return answer.result.as<std::int64_t>(); }

struct Page {
  Listing listing;
  std::string token;
};

Page read_page(const Answer& answer) {
  const auto [items, count, token] =
      elements<std::vector<msgpack::object>, std::int64_t, std::string>(answer.result);
  Page page{{{}, answer.revision}, token};
  for (const auto& item : items) {
    auto [key, value, key_revision, created, version] =
        elements<std::string, std::optional<std::string>, std::int64_t, std::int64_t, std::int64_t>(
            item);
    page.listing.items.push_back(
        {std::move(key), std::move(value).value_or(""), key_revision, created, version});
  }
  return page;
}

}  // namespace

Range prefix(std::string bytes) {
  auto end = bytes;
  while (end.ends_with('\xff')) end.pop_back();
  if (!end.empty()) ++end.back();
  return {std::move(bytes), std::move(end)};
}

Client::Client(const Options& options) : timeout_(options.timeout) {
  const auto credentials = credentials_of(options);
  engine_ = std::make_unique<Engine>(endpoints_of(options, credentials), credentials);
}

Client::~Client() {
  if (engine_->is_inherited()) (void)engine_.release();  // to wait for its thread would be for ever
}

// `read` makes the value of the answer. If that lacks what it must have, the operation was executed
// nevertheless: for a change that is Uncertain, not Rejected.
template <typename Value>
std::future<Value> Client::start(std::string name, Arguments arguments, const CallOptions& options,
                                 std::function<Value(const Answer&)> read) {
  const auto promise = std::make_shared<std::promise<Value>>();
  auto future = promise->get_future();
  const auto kind = options.kind.value_or(kind_of(name));
  const auto done = [promise, kind, read = std::move(read)](const Message::Outcome& outcome) {
    if (const auto* failure = std::get_if<Failure>(&outcome))
      return promise->set_exception(error_of(*failure));
    try {
      promise->set_value(read(std::get<Answer>(outcome)));
    } catch (const msgpack::type_error&) {
      promise->set_exception(error_of({.code = "bad_reply",
                                       .applied = kind == Kind::read ? "no" : "yes",
                                       .words = "The result has another form than it must have."}));
    }
  };
  engine_->submit({std::move(name), std::move(arguments), kind,
                   Clock::now() + options.timeout.value_or(timeout_), done});
  return future;
}

std::future<Answer> Client::call_async(std::string name, Arguments arguments, CallOptions options) {
  return start<Answer>(std::move(name), std::move(arguments), options,
                       [](const Answer& answer) { return answer; });
}

std::future<std::int64_t> Client::put_async(std::string key, std::string value,
                                            WriteOptions options) {
  return start<std::int64_t>("put",
                             {std::move(key), std::move(value), or_default(options.expected)},
                             call_options(options), read_revision);
}

std::future<std::int64_t> Client::erase_async(std::string key, WriteOptions options) {
  return start<std::int64_t>("delete", {std::move(key), or_default(options.expected)},
                             call_options(options), read_revision);
}

std::future<std::optional<Item>> Client::get_async(std::string key, ReadOptions options) {
  const auto read = [key](const Answer& answer) -> std::optional<Item> {
    if (answer.result.is_nil()) return std::nullopt;
    auto [value, key_revision, created, version, author] =
        elements<std::string, std::int64_t, std::int64_t, std::int64_t, std::string>(answer.result);
    return Item{key, std::move(value), key_revision, created, version, std::move(author)};
  };
  return start<std::optional<Item>>("get", {key, options.serializable},
                                    {options.timeout, Kind::read}, read);
}

Listing Client::list(const Range& range, ListOptions options) {
  const auto deadline = Clock::now() + options.timeout.value_or(timeout_);
  Listing listing;
  std::string token;
  do {
    const auto rest = std::chrono::duration_cast<Milliseconds>(deadline - Clock::now());
    auto page = start<Page>("list",
                            {range.start, range.end, options.page, token, nullptr,
                             options.keys_only, nullptr, options.serializable},
                            {rest, Kind::read}, read_page)
                    .get();
    std::ranges::move(page.listing.items, std::back_inserter(listing.items));
    listing.revision = page.listing.revision;
    token = std::move(page.token);
  } while (!token.empty());
  return listing;
}

Answer Client::call(std::string name, Arguments arguments, CallOptions options) {
  return call_async(std::move(name), std::move(arguments), options).get();
}

std::int64_t Client::put(std::string key, std::string value, WriteOptions options) {
  return put_async(std::move(key), std::move(value), options).get();
}

std::optional<Item> Client::get(std::string key, ReadOptions options) {
  return get_async(std::move(key), options).get();
}

std::int64_t Client::erase(std::string key, WriteOptions options) {
  return erase_async(std::move(key), options).get();
}

}  // namespace dkv
