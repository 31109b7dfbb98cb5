cmake_minimum_required(VERSION 4.4)
project(examples LANGUAGES CXX)

find_package(dkv 3.0 REQUIRED)
add_compile_options(-Wall -Wextra -Wpedantic)
foreach(example report leader)
  add_executable(${example} ${example}.cpp)
  target_link_libraries(${example} PRIVATE dkv::dkv)
endforeach()
