# frozen_string_literal: true

module Dkv
  VERSION = "1.4.0"
end
