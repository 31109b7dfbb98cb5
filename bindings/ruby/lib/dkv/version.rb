# frozen_string_literal: true

module Dkv
  VERSION = "2.0.0"
end
