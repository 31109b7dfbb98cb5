// The driver for the conformance suite. Runs each JSON command from stdin in its own thread, using
// only the public API, and writes the result to stdout.

#include <condition_variable>
#include <iostream>
#include <sstream>
#include <thread>

#include "arguments.hpp"

namespace {

constexpr int outstanding_max = 64;

std::string from_hex(const std::string& hex) {
  std::string bytes;
  for (std::size_t offset = 0; offset + 1 < hex.size(); offset += 2)
    bytes += static_cast<char>(std::stoi(hex.substr(offset, 2), nullptr, 16));
  return bytes;
}

std::string to_hex(const std::string& bytes) {
  constexpr char digits[] = "0123456789abcdef";
  std::string hex = "\"";
  for (const unsigned char byte : bytes) {
    hex += digits[byte >> 4];
    hex += digits[byte & 15];
  }
  return hex + '"';
}

std::string quoted(const std::string& text) {
  std::string out = "\"";
  for (const char c : text) {
    if (c == '"' || c == '\\') out += '\\';
    out += static_cast<unsigned char>(c) < 0x20 ? ' ' : c;
  }
  return out + '"';
}

// A command, parsed from a flat JSON object. Its strings are hex or names, so they have no escapes.
class Command {
 public:
  explicit Command(const std::string& text) {
    for (std::size_t offset = 0; (offset = text.find('"', offset)) != std::string::npos;) {
      const auto name_end = text.find('"', offset + 1);
      auto value = text.find_first_not_of(": ", name_end + 1);
      const bool is_string = text[value] == '"';
      if (is_string) ++value;
      const auto end = text.find_first_of(is_string ? "\"" : ",}", value);
      fields_[text.substr(offset + 1, name_end - offset - 1)] = text.substr(value, end - value);
      offset = end + 1;
    }
  }

  std::string text(const std::string& name) const {
    const auto found = fields_.find(name);
    return found == fields_.end() || found->second == "null" ? "" : found->second;
  }
  std::string bytes(const std::string& name) const { return from_hex(text(name)); }
  std::optional<std::int64_t> integer(const std::string& name) const {
    const auto digits = text(name);
    return digits.empty() ? std::nullopt : std::optional(std::stoll(digits));
  }
  std::optional<dkv::Milliseconds> timeout() const {
    const auto ms = integer("timeout_ms");
    return ms ? std::optional(dkv::Milliseconds(*ms)) : std::nullopt;
  }
  dkv::Milliseconds duration(const std::string& name) const {
    return dkv::Milliseconds(integer(name).value());
  }

 private:
  std::map<std::string, std::string> fields_;
};

// The current lease or lock. It needs no mutex, because the suite sends these commands one at a
// time.
struct HeldResources {
  std::optional<dkv::Lease> lease = {};
  std::optional<dkv::LockGuard> lock = {};
};

std::string run_txn(dkv::Client& kv, const HeldResources& held, const Command& command) {
  const auto key = command.bytes("key");
  dkv::Txn txn{.then = {dkv::Do::put(key, command.bytes("value"))},
               .otherwise = {dkv::Do::get(key)}};
  if (const auto expected = command.integer("expected"))
    txn.when.push_back(dkv::Compare::mod_revision(key) == *expected);
  if (command.text("guard") == "true") txn.when.push_back(held.lock.value().fence());
  const auto result = kv.txn(txn);
  std::ostringstream out;
  out << R"({"succeeded":)" << std::boolalpha << result.succeeded << R"(,"store_revision":)"
      << result.store_revision;
  if (!result.succeeded && result.results[0].item())
    out << R"(,"value":)" << to_hex(result.results[0].item()->value);
  return out.str() + '}';
}

std::string run_watch(dkv::Client& kv, const Command& command) {
  auto watch = kv.watch(dkv::prefix(command.bytes("prefix")), {.after = command.integer("after")});
  std::ostringstream out;
  out << R"({"events":[)";
  for (std::int64_t received = 0; received < command.integer("count"); ++received) {
    const auto event = watch.next().value();
    out << (received ? ",[" : "[") << to_hex(event.key) << ','
        << (event.deleted ? "null" : to_hex(event.value)) << ',' << event.mod_revision << ']';
  }
  return out.str() + "]}";
}

std::string execute(dkv::Client& kv, HeldResources& held, const Command& command) {
  const auto op = command.text("op");
  const auto key = command.bytes("key");
  const auto revision = command.integer("expected");
  const auto expected = revision ? dkv::Expected(*revision) : dkv::Expected();
  const bool session = command.text("session") != "false";
  if (op == "txn") return run_txn(kv, held, command);
  if (op == "watch") return run_watch(kv, command);
  std::ostringstream out;
  if (op == "lease") {
    held = {.lease = kv.lease(command.duration("ttl_ms"))};
    out << '{';
  } else if (op == "lock") {
    held = {.lock =
                kv.try_acquire_for(key, command.duration("wait_ms"), {command.duration("ttl_ms")})};
    out << R"({"token":)" << (held.lock ? held.lock->token() : 0);
  } else if (op == "held") {
    out << R"({"held":)" << std::boolalpha
        << (held.lock ? held.lock->is_held() : held.lease && held.lease->is_held());
  } else if (op == "release") {
    held = {};
    out << '{';
  } else if (op == "put") {
    const auto written =
        kv.put(key, command.bytes("value"),
               {.expected = expected, .session = session, .timeout = command.timeout()});
    out << R"({"mod_revision":)" << written.mod_revision;
  } else if (op == "delete") {
    out << R"({"deleted":)" << kv.erase(key, {expected, session, command.timeout()}).count;
  } else if (op == "get") {
    const auto item = kv.get(key, {.timeout = command.timeout()});
    if (!item) return R"({"found":false})";
    out << R"({"found":true,"value":)" << to_hex(item->value) << R"(,"mod_revision":)"
        << item->mod_revision << R"(,"create_revision":)" << item->create_revision
        << R"(,"version":)"
        << item->version << R"(,"author":)" << quoted(item->author);
  } else if (op == "list") {
    const auto range = command.text("prefix").empty()
                           ? dkv::Range{command.bytes("start"), command.bytes("end")}
                           : dkv::prefix(command.bytes("prefix"));
    const auto page = static_cast<int>(command.integer("limit").value_or(1000));
    const char* comma = "";
    out << R"({"items":[)";
    const auto listing = kv.list(range, {.page_size = page, .timeout = command.timeout()});
    for (const auto& item : listing.items) {
      out << comma << '[' << to_hex(item.key) << ',' << to_hex(item.value) << ','
          << item.mod_revision << ',' << item.create_revision << ',' << item.version << ']';
      comma = ",";
    }
    out << ']';
  } else {
    const auto response = kv.call(op, {}, {.timeout = command.timeout()});
    const auto node = dkv::field<msgpack::object>(response.result, "node").value();
    out << R"({"node":)" << quoted(dkv::field<std::string>(node, "name").value());
  }
  return out.str() + '}';
}

std::string error_json(const dkv::Error& error, const char* kind) {
  const auto& failure = error.failure();
  std::ostringstream out;
  out << R"("error":{"class":")" << kind << R"(","code":)" << quoted(failure.code)
      << R"(,"applied":)" << quoted(failure.applied) << R"(,"message":)" << quoted(failure.message);
  if (failure.mod_revision) out << R"(,"mod_revision":)" << *failure.mod_revision;
  return out.str() + '}';
}

std::string handle_command(dkv::Client* kv, const dkv::Rejected& startup_error, HeldResources& held,
                           const Command& command) {
  try {
    if (!kv) throw startup_error;
    return R"("ok":)" + execute(*kv, held, command);
  } catch (const dkv::Rejected& error) {
    return error_json(error, "rejected");
  } catch (const dkv::Uncertain& error) {
    return error_json(error, "uncertain");
  }
}

}  // namespace

int main(int argc, char** argv) {
  auto options = read_arguments(argc, argv, {}).client;
  if (const auto ms = environment("DKV_TIMEOUT_MS"); !ms.empty())
    options.timeout = dkv::Milliseconds(std::stoll(ms));
  std::unique_ptr<dkv::Client> kv;
  dkv::Rejected startup_error({.code = "credentials"});
  try {
    kv = std::make_unique<dkv::Client>(options);
  } catch (const dkv::Rejected& error) {
    startup_error = error;
  }
  HeldResources held;
  std::mutex mutex;
  std::condition_variable command_finished;
  int outstanding = 0;
  std::cout << R"({"ready":"dkv-cpp )" DKV_VERSION R"(","bundle":true,"outstanding":)"
            << outstanding_max << R"(,"offers":["txn","lease","watch","lock"]})" << std::endl;
  for (std::string text; std::getline(std::cin, text);) {
    std::unique_lock lock(mutex);
    command_finished.wait(lock, [&] { return outstanding < outstanding_max; });
    ++outstanding;
    std::thread([&, command = Command(text)] {
      const auto response = handle_command(kv.get(), startup_error, held, command);
      const std::lock_guard guard(mutex);
      std::cout << R"({"n":)" << command.text("n") << ',' << response << '}' << std::endl;
      --outstanding;
      command_finished.notify_all();
    }).detach();
  }
  std::unique_lock lock(mutex);
  command_finished.wait(lock, [&] { return outstanding == 0; });
}
