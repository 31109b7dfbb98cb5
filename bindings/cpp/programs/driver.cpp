// The driver of the conformance kit: executes each line of stdin with the ordinary calls of the
// library, in a thread of its own, and writes the result to stdout. It adds nothing.

#include <condition_variable>
#include <sstream>
#include <thread>

#include "arguments.hpp"

namespace {

constexpr int outstanding_max = 64;

std::string from_hex(const std::string& hex) {
  std::string bytes;
  for (std::size_t at = 0; at + 1 < hex.size(); at += 2)
    bytes += static_cast<char>(std::stoi(hex.substr(at, 2), nullptr, 16));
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

// A flat JSON object. Its strings have no escapes: they are hex and names.
class Line {
 public:
  explicit Line(const std::string& text) {
    for (std::size_t at = 0; (at = text.find('"', at)) != std::string::npos;) {
      const auto name_end = text.find('"', at + 1);
      auto value = text.find_first_not_of(": ", name_end + 1);
      const bool is_string = text[value] == '"';
      if (is_string) ++value;
      const auto end = text.find_first_of(is_string ? "\"" : ",}", value);
      fields_[text.substr(at + 1, name_end - at - 1)] = text.substr(value, end - value);
      at = end + 1;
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

// At most one of the two. The kit sends the lines that use it one at a time.
struct Holding {
  std::optional<dkv::Lease> lease;
  std::optional<dkv::Lock> lock;
};

std::string transact(dkv::Client& kv, const Holding& holding, const Line& line) {
  const auto key = line.bytes("key");
  dkv::Txn txn{.then = {dkv::Do::put(key, line.bytes("value"))}, .otherwise = {dkv::Do::get(key)}};
  if (const auto expected = line.integer("expected"))
    txn.when.push_back(dkv::Compare::revision(key) == *expected);
  if (line.text("guard") == "true") txn.when.push_back(holding.lock.value().fence());
  const auto done = kv.txn(txn);
  std::ostringstream out;
  out << R"({"succeeded":)" << std::boolalpha << done.succeeded << R"(,"revision":)"
      << done.revision;
  if (!done.succeeded && done.results[0].item())
    out << R"(,"value":)" << to_hex(done.results[0].item()->value);
  return out.str() + '}';
}

std::string follow(dkv::Client& kv, const Line& line) {
  auto watch = kv.watch(dkv::prefix(line.bytes("prefix")), {.after = line.integer("after")});
  std::ostringstream out;
  out << R"({"events":[)";
  for (std::int64_t taken = 0; taken < line.integer("count"); ++taken) {
    const auto it = watch.next().value();
    out << (taken ? ",[" : "[") << to_hex(it.key) << ',' << (it.deleted ? "null" : to_hex(it.value))
        << ',' << it.key_revision << ']';
  }
  return out.str() + "]}";
}

std::string carry_out(dkv::Client& kv, Holding& holding, const Line& line) {
  const auto op = line.text("op");
  const auto key = line.bytes("key");
  const auto expected = line.integer("expected");
  const bool session = line.text("session") != "false";
  if (op == "txn") return transact(kv, holding, line);
  if (op == "watch") return follow(kv, line);
  std::ostringstream out;
  if (op == "lease") {
    holding = {.lease = kv.lease(line.duration("ttl_ms"))};
    out << '{';
  } else if (op == "lock") {
    holding = {.lock = kv.try_lock_for(key, line.duration("wait_ms"), {line.duration("ttl_ms")})};
    out << R"({"token":)" << (holding.lock ? holding.lock->token() : 0);
  } else if (op == "held") {
    out << R"({"held":)" << std::boolalpha
        << (holding.lock ? holding.lock->held() : holding.lease && holding.lease->held());
  } else if (op == "release") {
    holding = {};
    out << '{';
  } else if (op == "put") {
    out << R"({"key_revision":)"
        << kv.put(key, line.bytes("value"),
                  {.expected = expected, .session = session, .timeout = line.timeout()});
  } else if (op == "delete") {
    const auto revision = kv.erase(key, {expected, session, line.timeout()});
    out << R"({"deleted":)" << (revision > 0) << R"(,"key_revision":)" << revision;
  } else if (op == "get") {
    const auto item = kv.get(key, {.timeout = line.timeout()});
    if (!item) return R"({"found":false})";
    out << R"({"found":true,"value":)" << to_hex(item->value) << R"(,"key_revision":)"
        << item->key_revision << R"(,"created":)" << item->created << R"(,"version":)"
        << item->version << R"(,"author":)" << quoted(item->author);
  } else if (op == "list") {
    const auto range = line.text("prefix").empty()
                           ? dkv::Range{line.bytes("start"), line.bytes("end")}
                           : dkv::prefix(line.bytes("prefix"));
    const auto page = static_cast<int>(line.integer("limit").value_or(1000));
    const char* comma = "";
    out << R"({"items":[)";
    for (const auto& it : kv.list(range, {.page = page, .timeout = line.timeout()}).items) {
      out << comma << '[' << to_hex(it.key) << ',' << to_hex(it.value) << ',' << it.key_revision
          << ',' << it.created << ',' << it.version << ']';
      comma = ",";
    }
    out << ']';
  } else {
    const auto answer = kv.call(op, {}, {.timeout = line.timeout()});
    const auto node = dkv::field<msgpack::object>(answer.result, "node").value();
    out << R"({"node":)" << quoted(dkv::field<std::string>(node, "name").value());
  }
  return out.str() + '}';
}

std::string told(const dkv::Error& error, const char* kind) {
  const auto& it = error.failure();
  std::ostringstream out;
  out << R"("error":{"class":")" << kind << R"(","code":)" << quoted(it.code) << R"(,"applied":)"
      << quoted(it.applied) << R"(,"words":)" << quoted(it.words);
  if (it.key_revision) out << R"(,"key_revision":)" << *it.key_revision;
  return out.str() + '}';
}

std::string answer(dkv::Client* kv, const dkv::Rejected& unusable, Holding& holding,
                   const Line& line) {
  try {
    if (!kv) throw unusable;
    return R"("ok":)" + carry_out(*kv, holding, line);
  } catch (const dkv::Rejected& error) {
    return told(error, "rejected");
  } catch (const dkv::Uncertain& error) {
    return told(error, "uncertain");
  }
}

}  // namespace

int main(int count, char** words) {
  auto options = read_arguments(count, words, {}).client;
  if (const auto ms = environment("DKV_TIMEOUT_MS"); !ms.empty())
    options.timeout = dkv::Milliseconds(std::stoll(ms));
  std::unique_ptr<dkv::Client> kv;
  dkv::Rejected unusable({.code = "credentials"});
  try {
    kv = std::make_unique<dkv::Client>(options);
  } catch (const dkv::Rejected& error) {
    unusable = error;
  }
  Holding holding;
  std::mutex mutex;
  std::condition_variable fewer;
  int outstanding = 0;
  std::cout << R"({"ready":"dkv-cpp )" DKV_VERSION R"(","bundle":true,"outstanding":)"
            << outstanding_max << R"(,"offers":["txn","lease","watch","lock"]})" << std::endl;
  for (std::string text; std::getline(std::cin, text);) {
    std::unique_lock lock(mutex);
    fewer.wait(lock, [&] { return outstanding < outstanding_max; });
    ++outstanding;
    std::thread([&, line = Line(text)] {
      const auto said = answer(kv.get(), unusable, holding, line);
      const std::lock_guard guard(mutex);
      std::cout << R"({"n":)" << line.text("n") << ',' << said << '}' << std::endl;
      --outstanding;
      fewer.notify_all();
    }).detach();
  }
  std::unique_lock lock(mutex);
  fewer.wait(lock, [&] { return outstanding == 0; });
}
