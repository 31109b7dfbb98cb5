# frozen_string_literal: true

module Dkv
  VERSION = "1.3.0"
end
