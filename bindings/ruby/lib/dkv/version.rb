# frozen_string_literal: true

module Dkv
  VERSION = "0.4.0"
end
