# frozen_string_literal: true

module Dkv
  VERSION = "0.5.0"
end
