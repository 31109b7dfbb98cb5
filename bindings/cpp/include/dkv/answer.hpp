// Deprecated: include "dkv/response.hpp" instead.
#pragma once

#include "dkv/response.hpp"
