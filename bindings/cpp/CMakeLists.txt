cmake_minimum_required(VERSION 4.4)
project(dkv VERSION 3.0.0 DESCRIPTION "C++ client for dkv, a replicated key-value store"
  LANGUAGES CXX)
set(dkv_prerelease "")  # such as "-dev.0", because a CMake version can only have numbers
option(DKV_BUILD_TESTS "Build the tests and benchmark programs" ${PROJECT_IS_TOP_LEVEL})

# An older GCC accepts -std=c++23, but lacks parts of its library.
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_CXX_COMPILER_VERSION VERSION_LESS 16)
  message(FATAL_ERROR "dkv needs GCC 16, and ${CMAKE_CXX_COMPILER} is ${CMAKE_CXX_COMPILER_VERSION}. "
    "See ${PROJECT_SOURCE_DIR}/README.md, then configure again with --fresh.")
endif()

if(PROJECT_IS_TOP_LEVEL AND NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_CXX_SCAN_FOR_MODULES OFF)  # A scanned file is left out of the unity build.
add_compile_options(-Wall -Wextra -Wpedantic)

include(GNUInstallDirs)
find_package(Threads REQUIRED)
find_package(PkgConfig REQUIRED)
set(dkv_dependencies libzmq>=4.2 libsodium)
pkg_check_modules(DKV_DEPENDENCIES REQUIRED IMPORTED_TARGET ${dkv_dependencies})
find_path(DKV_MSGPACK_INCLUDE msgpack.hpp REQUIRED)

add_library(dkv
  src/client.cpp src/connection.cpp src/credential_source.cpp src/credentials.cpp
  src/engine.cpp src/event_buffer.cpp src/leader_probe.cpp src/lease.cpp
  src/lock.cpp src/message.cpp src/nodes.cpp src/queue_entry.cpp src/poller.cpp src/lease_keeper.cpp
  src/results.cpp src/resolver.cpp src/txn.cpp src/watch.cpp src/wire.cpp)
add_library(dkv::dkv ALIAS dkv)
# Use a unity build, because parsing the msgpack and standard headers dominates compile time.
set_target_properties(dkv PROPERTIES UNITY_BUILD ON UNITY_BUILD_BATCH_SIZE 0
  POSITION_INDEPENDENT_CODE ON
  VERSION ${PROJECT_VERSION} SOVERSION ${PROJECT_VERSION_MAJOR}.${PROJECT_VERSION_MINOR})
target_compile_features(dkv PUBLIC cxx_std_23)
target_include_directories(dkv PUBLIC
  $<BUILD_INTERFACE:${PROJECT_SOURCE_DIR}/include> $<INSTALL_INTERFACE:${CMAKE_INSTALL_INCLUDEDIR}>)
target_include_directories(dkv SYSTEM PUBLIC ${DKV_MSGPACK_INCLUDE})
target_link_libraries(dkv PUBLIC Threads::Threads PRIVATE PkgConfig::DKV_DEPENDENCIES)

include(CMakePackageConfigHelpers)
set(package ${CMAKE_INSTALL_LIBDIR}/cmake/dkv)
configure_package_config_file(dkvConfig.cmake.in dkvConfig.cmake INSTALL_DESTINATION ${package})
write_basic_package_version_file(dkvConfigVersion.cmake COMPATIBILITY SameMajorVersion)
install(TARGETS dkv EXPORT dkvTargets)
install(EXPORT dkvTargets NAMESPACE dkv:: DESTINATION ${package})
install(FILES ${PROJECT_BINARY_DIR}/dkvConfig.cmake ${PROJECT_BINARY_DIR}/dkvConfigVersion.cmake
  DESTINATION ${package})
install(DIRECTORY include/dkv TYPE INCLUDE)
install(FILES LICENSE README.md TYPE DOC)

if(NOT DKV_BUILD_TESTS)
  return()
endif()

foreach(program driver bench counter contender)
  add_executable(dkv-${program} programs/${program}.cpp)
  target_link_libraries(dkv-${program} PRIVATE dkv)
endforeach()
target_compile_definitions(dkv-driver PRIVATE DKV_VERSION="${PROJECT_VERSION}${dkv_prerelease}")

enable_testing()
foreach(test unit live coordination signals failover)
  add_executable(test-${test} test/${test}.cpp)
  target_link_libraries(test-${test} PRIVATE dkv)
endforeach()
target_include_directories(test-unit PRIVATE src)
target_link_libraries(test-unit PRIVATE PkgConfig::DKV_DEPENDENCIES)
add_test(NAME unit COMMAND test-unit)

# These tests need a cluster, and are reported as skipped if dkv is not installed.
set(with_cluster sh ${PROJECT_SOURCE_DIR}/../with_cluster.sh)
add_test(NAME live COMMAND ${with_cluster} $<TARGET_FILE:test-live>)
add_test(NAME coordination COMMAND ${with_cluster} $<TARGET_FILE:test-coordination>)
add_test(NAME signals COMMAND ${with_cluster} $<TARGET_FILE:test-signals>)
add_test(NAME failover COMMAND ${with_cluster} --kill $<TARGET_FILE:test-failover>)
add_test(NAME counter COMMAND ${with_cluster} --kill $<TARGET_FILE:dkv-counter> --seconds 9)
set_tests_properties(live coordination signals failover counter
  PROPERTIES SKIP_RETURN_CODE 77 RUN_SERIAL TRUE TIMEOUT 300)
