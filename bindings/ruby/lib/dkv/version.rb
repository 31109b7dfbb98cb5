# frozen_string_literal: true

module Dkv
  VERSION = "1.3.1"
end
