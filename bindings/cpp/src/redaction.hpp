// Keeps a secret out of error messages when it was given in place of a path or an address.
#pragma once

#include <cctype>
#include <string>

namespace dkv {

// Returns the text, or a placeholder if it resembles a key file, an encoded key or
// user:password@host.
inline std::string redact(const std::string& text) {
  constexpr std::size_t bytes_max = 255;
  constexpr std::size_t base64_run_min = 40;
  bool suspect = text.size() > bytes_max || text.contains("-----") ||
                 text.find('@', text.find(':')) != std::string::npos;
  std::size_t base64_run = 0;
  bool has_capital = false;
  for (const unsigned char byte : text) {
    base64_run = std::isalnum(byte) || byte == '+' || byte == '/' ? base64_run + 1 : 0;
    has_capital = base64_run > 0 && (has_capital || std::isupper(byte));
    suspect |= base64_run >= base64_run_min && has_capital;
  }
  return suspect ? "<redacted>" : text;
}

}  // namespace dkv
