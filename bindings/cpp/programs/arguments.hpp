// Command-line options shared by the test programs: endpoints and credentials.
#pragma once

#include <algorithm>
#include <cstdlib>
#include <map>
#include <print>
#include <sstream>
#include <string>

#include "dkv/client.hpp"

struct Arguments {
  dkv::Options client;
  std::map<std::string, int> numbers;
};

inline std::string environment(const char* name) {
  const char* value = std::getenv(name);
  return value ? value : "";
}

inline std::vector<std::string> read_endpoints(std::string text) {
  std::ranges::replace(text, ',', ' ');
  std::vector<std::string> endpoints;
  std::istringstream addresses(text);
  for (std::string address; addresses >> address;) endpoints.push_back(address);
  return endpoints;
}

// Parses `--endpoints H:P,H:P --trust F --certificate F --key F`, which default to the DKV_*
// environment variables. Without a key, DKV_BUNDLE is used. `numbers` maps additional `--NAME N`
// options to their defaults. Exits with code 2 on an invalid option.
inline Arguments read_arguments(int argc, char** argv, std::map<std::string, int> numbers) {
  Arguments parsed{{.endpoints = read_endpoints(environment("DKV_ENDPOINTS")),
                    .trust = environment("DKV_TRUST"),
                    .certificate = environment("DKV_CERTIFICATE"),
                    .key = environment("DKV_KEY"),
                    .insecure = environment("DKV_INSECURE") == "1"},
                   std::move(numbers)};
  for (int index = 1; index < argc; index += 2) {
    const std::string name = argv[index];
    const std::string value = index + 1 < argc ? argv[index + 1] : "";
    auto number =
        name.starts_with("--") ? parsed.numbers.find(name.substr(2)) : parsed.numbers.end();
    if (name == "--trust") {
      parsed.client.trust = value;
    } else if (name == "--certificate") {
      parsed.client.certificate = value;
    } else if (name == "--key") {
      parsed.client.key = value;
    } else if (name == "--endpoints") {
      parsed.client.endpoints = read_endpoints(value);
    } else if (number != parsed.numbers.end() && std::atoi(value.c_str()) > 0) {
      number->second = std::atoi(value.c_str());
    } else {
      std::print(stderr,
                 "usage: {} --endpoints HOST:PORT,... --trust FILE --certificate FILE --key FILE",
                 argv[0]);
      for (const auto& [option, default_value] : parsed.numbers)
        std::print(stderr, " --{} {}", option, default_value);
      std::print(stderr, "\n");
      std::exit(2);
    }
  }
  if (parsed.client.key.empty()) parsed.client.bundle = environment("DKV_BUNDLE");
  return parsed;
}
