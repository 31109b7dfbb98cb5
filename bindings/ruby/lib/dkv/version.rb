# frozen_string_literal: true

module Dkv
  VERSION = "1.1.0"
end
