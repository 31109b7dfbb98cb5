cmake_minimum_required(VERSION 3.21)
project(examples LANGUAGES CXX)

find_package(dkv 3.0 REQUIRED)
foreach(example report leader)
  add_executable(${example} ${example}.cpp)
  target_link_libraries(${example} PRIVATE dkv::dkv)
endforeach()
