// Puts, reads, and puts only if nobody was faster. Run it against `make run`:
//   build/greeting ../../.local/certs/admin.dkvkey

#include <iostream>

#include "dkv/client.hpp"

int main(int count, char** words) {
  try {
    dkv::Client kv({.bundle = count > 1 ? words[1] : ".local/certs/admin.dkvkey"});
    kv.put("greeting", "hello");
    const auto item = kv.get("greeting");
    kv.put("greeting", "hi", {.expected = item->key_revision});
    for (const auto& it : kv.list(dkv::prefix("greet")).items)
      std::cout << it.key << " = " << it.value << " (revision " << it.key_revision << ")\n";
  } catch (const dkv::ConditionFailed& error) {
    std::cerr << "somebody was faster: it is at revision " << error.key_revision() << "\n";
    return 4;
  } catch (const dkv::Uncertain& error) {
    std::cerr << "it may have happened: " << error.what() << "\n";
    return 1;
  } catch (const dkv::Rejected& error) {
    std::cerr << "it did not happen: " << error.what() << "\n";
    return 1;
  }
}
