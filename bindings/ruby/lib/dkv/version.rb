# frozen_string_literal: true

module Dkv
  VERSION = "1.0.0"
end
