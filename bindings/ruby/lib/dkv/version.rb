# frozen_string_literal: true

module Dkv
  VERSION = "3.0.0"
end
