# frozen_string_literal: true

require "msgpack"
require_relative "errors"
require_relative "redaction"
require_relative "sodium"

module Dkv
  # Certificates, the trust file, key files and bundles: what a client shows, and whom it believes.
  #
  # Owns the reading and checking of these files. It never opens a socket, and believes nothing that
  # is not signed by the authority: the comments of a file are for people. Every method raises
  # Rejected (code `credentials`); times are Unix seconds.
  class Credentials
    Certificate = Struct.new(:name, :curve_key, :role, :not_before, :not_after, :serial) do
      def valid?(now) = (not_before..not_after).cover?(now)
    end

    # `server_keys`: valid now, newest first. `certificate`: its text, as `present` wants it.
    # `endpoints`: those that a bundle names.
    attr_reader :server_keys, :public_key, :secret_key, :certificate, :endpoints

    # From the texts of the three files.
    def initialize(trust, certificate, key, passphrase, now, endpoints = [])
      authority, @server_keys = Credentials.trust(trust, now)
      @certificate = certificate
      @endpoints = endpoints
      @public_key = Credentials.own(certificate, authority, now).curve_key
      @secret_key = Credentials.secret(key, passphrase)
      return if Sodium.public_key(@secret_key) == @public_key

      Credentials.refuse("The key is not the key of the certificate. Use two that belong together.")
    end

    def inspect = "#<#{self.class}>" # without the secret key

    class << self
      # From the paths of the three files.
      def files(trust:, certificate:, key:, passphrase: nil, now: Time.now.to_i)
        new(read(trust), read(certificate), read(key, secret: true), passphrase, now)
      end

      # Whether a bundle is given as its text, not as a path.
      def text?(bundle) = bundle.is_a?(String) && bundle.b.include?("-----BEGIN ")

      # From the path or the text of a bundle, with the same checks.
      def bundle(bundle, passphrase: nil, now: Time.now.to_i)
        text = text?(bundle) ? bundle.b : read(bundle, secret: true)
        sound(text?(bundle) ? "The bundle text" : bundle) do
          certificate, rest = take(text, "DKV CERTIFICATE")
          key, trust = take(rest, "DKV SECRET KEY")
          lines = text.scan(/^endpoints:(.*)/).flatten
          refuse("it has more than one line `endpoints:`. Keep one.") if lines.size > 1
          new(trust, certificate, key, passphrase, now, lines.join.tr(",", " ").split)
        end
      end

      # The error has no cause, because Ruby prints causes, and they may quote a secret.
      def refuse(words) = raise(Rejected, Failure.of("credentials", words), cause: nil)

      # The authority's public key, and the Curve keys of its servers.
      def trust(text, now)
        sound("The trust file") do
          authority = authority(only(text, "DKV AUTHORITY"), now)
          certificates = blocks(text, "DKV CERTIFICATE").map { |it| parse(it, authority) }
          servers = certificates.select { |it| it.role == "server" && it.valid?(now) }
          refuse("it has no server certificate that is valid now.") if servers.empty?
          [authority, servers.sort_by { |it| -it.serial }.map(&:curve_key)]
        end
      end

      # The client's certificate in a text. Nodes get that text, so it must have no other block.
      def own(text, authority, now)
        sound("The certificate") do
          refuse("it must have exactly one block DKV CERTIFICATE.") if text.b.scan("-----BEGIN ")[1]
          certificate = parse(only(text, "DKV CERTIFICATE"), authority)
          role = certificate.role
          refuse("it is of a #{role}. Use a client's.") if %w[node server].include?(role)
          refuse("it has expired, or this machine's clock is wrong.") unless certificate.valid?(now)
          certificate
        end
      end

      # The secret key in a key file's text.
      def secret(text, passphrase)
        sound("The key file") do
          kind, ops, memory, salt, key = fields(only(text, "DKV SECRET KEY"), 6)
          refuse("it is not a client's key.") unless kind == "curve"
          key = unlock(ops, memory, salt, key, passphrase) unless ops.zero?
          need(key.bytesize == Sodium::KEY_BYTES)
          key
        end
      end

      private

      # If root owns a secret, its group may read it: that is how orchestrators give it to one
      # service.
      def read(path, secret: false)
        facts = File.stat(path)
        if secret && facts.mode.anybits?(facts.uid.zero? ? 0o037 : 0o077)
          refuse("others can read #{path}. Run: chmod 600 #{path}")
        end
        File.binread(path)
      rescue SystemCallError => e
        refuse("Cannot read #{Redaction.redact(path)}: #{SystemCallError.new(e.errno).message}.")
      end

      # The text of the next block with this label, and what follows it.
      def take(text, label)
        _before, block, rest = text.partition(/-----BEGIN #{label}-----.*?-----END #{label}-----/m)
        return ["#{block}\n".b, rest] unless block.empty?

        refuse("it is damaged, or no bundle: a block #{label} is missing. Copy it again.")
      end

      def blocks(text, label)
        text.b.scan(/-----BEGIN #{label}-----(.*?)-----END #{label}-----/m).map do |base64,|
          base64.gsub(/\s/, "").unpack1("m0")
        end
      end

      def only(text, label)
        blocks = blocks(text, label)
        refuse("it must have exactly one block #{label}.") unless blocks.one?
        blocks[0]
      end

      # Runs a reader of untrusted bytes: what it stumbles over is a refusal with the file's name.
      def sound(what)
        yield
      rescue Rejected => e
        refuse("#{what}: #{e.failure.words}")
      rescue StandardError
        refuse("#{what} is damaged. Copy it again from where it was made.")
      end

      def need(holds) = holds || raise(ArgumentError)

      # What follows the version in an array of `size`.
      def fields(body, size)
        version, *fields = MessagePack.unpack(body)
        need(version == 1 && fields.size == size - 1)
        fields
      end

      # What follows the signature, which must be by this key.
      def signed(bytes, purpose, key)
        signature, body = bytes.unpack("a#{Sodium::SIGNATURE_BYTES}a*")
        need(signature.bytesize == Sodium::SIGNATURE_BYTES && key.bytesize == Sodium::KEY_BYTES)
        return body if Sodium.signed?(signature, "#{purpose}\0".b + body, key)

        refuse("a signature does not fit: it is another authority's, or damaged.")
      end

      # The authority proves its own block: the key is in the body that it signs.
      def authority(bytes, now)
        key, from, to = fields(bytes.byteslice(Sodium::SIGNATURE_BYTES..), 4)
        signed(bytes, "dkv authority 1", key)
        return key if (from..to).cover?(now)

        refuse("its authority is not valid now. Check this machine's clock.")
      end

      def parse(bytes, authority)
        certificate = Certificate.new(*fields(signed(bytes, "dkv certificate 1", authority), 7))
        need(certificate.curve_key.bytesize == Sodium::KEY_BYTES)
        certificate
      end

      def unlock(ops, memory, salt, sealed, passphrase)
        refuse("it is locked. Give its passphrase.") if passphrase.to_s.empty?
        need(salt.bytesize == Sodium::SALT_BYTES)
        need(sealed.bytesize == Sodium::NONCE_BYTES + Sodium::MAC_BYTES + Sodium::KEY_BYTES)
        key = Sodium.derive(passphrase.b, salt, ops, memory)
        refuse("not enough memory to unlock it.") unless key
        Sodium.open(sealed, key) || refuse("the passphrase does not open it.")
      end
    end
  end
end
